"""The declarations of the verbs, by subject; `../client.py` has the most common ones. `peer/verbs/` performs them."""
