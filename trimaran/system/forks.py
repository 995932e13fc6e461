"""The lock that keeps the calling program from forking while the library is in a state that a child must not inherit.

Hold it only for work that needs neither the daemon nor the network. Code that runs under it must not register fork
handlers, as importing `logging` does, because a waiting fork would then run only their second half.
"""

# These modules are loaded before any program starts, so no file in the working directory can shadow them.
import _thread
import os

fork_lock = _thread.allocate_lock()

if hasattr(os, "register_at_fork"):  # Windows has no fork.
    os.register_at_fork(
        before=fork_lock.acquire, after_in_parent=fork_lock.release, after_in_child=fork_lock.release
    )
