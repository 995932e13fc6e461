"""What each verb does. The library declares the verbs (`trimaran/client.py`, `trimaran/verbs/`); here is each rule, once.

A verb is a function with `@performs`, which gets a `Host` and the arguments. `perform.py` finds and calls it.
"""
