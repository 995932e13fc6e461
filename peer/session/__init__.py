"""The session: a locked home, with its account (`accounts.py`) and its engine (`engine.py`). Begin with `local.py`.

Only one process at a time has the session of a home. The verbs (`peer/verbs/`) call it.
"""
