"""The Python API of Trimaran, which offers every operation of a group member.

    import trimaran

    trimaran.share("model", group="crew")
    path = trimaran.get("crew/model", to="models").path
    directory = trimaran.cached_path("crew/model@3")
    header = trimaran.open("crew/data@3/x.csv").readline()
    with trimaran.connect() as client:
        names = [file.name for file in client.ls("crew")]

The library is a thin RPC client of the local daemon, and imports no other package of the project. The CLI and the web
UI call the same RPC methods.

The names in `__all__` are imported lazily. `python -m trimaran` loads this module while `sys.path` still contains the working
directory, where a downloaded file could shadow a real module.
"""

from trimaran.system.forks import fork_lock as _fork_lock
from trimaran.version import __version__ as __version__

__all__ = [
    "Client",
    "TrimaranError",
    "cached_path",
    "connect",
    "errors",
    "get",
    "ls",
    "open",
    "reports",
    "share",
    "timeout",
]

# Type checkers treat this name as true. Defining it here avoids importing `typing`.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from trimaran import errors, reports
    from trimaran.client import Client, cached_path, connect, get, ls, open, share
    from trimaran.daemon.deadline import timeout
    from trimaran.errors import TrimaranError
else:

    def __getattr__(name):
        if name not in __all__:
            raise AttributeError(f"module 'trimaran' has no attribute {name!r}")
        import importlib  # noqa: PLC0415 - see above

        if name in ("errors", "reports"):
            return importlib.import_module(f"trimaran.{name}")
        # A child that is forked while another thread imports a module would wait for that module forever.
        with _fork_lock:
            value = globals()[name] = getattr(importlib.import_module("trimaran.client"), name)
        return value

    def __dir__():
        return __all__
