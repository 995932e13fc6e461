"""Trimaran from Python: all that a member of a group can do. `docs/reference/python.md` explains it.

    import trimaran

    trimaran.share("model", group="crew")
    path = trimaran.get("crew/model", to="models").path
    header = trimaran.open("crew/data@3/x.csv").readline()
    with trimaran.connect() as client:
        names = [file.name for file in client.ls("crew")]

The library is a thin client of the peer's process, and imports nothing else of the project. The command line, the menu
and the page call the same verbs.

This module imports nothing until a name is used: `python -m trimaran` loads it while the current folder, where
downloaded files may be, is still in the module path.
"""

__version__ = "0.2.0"
__all__ = ["Client", "TrimaranError", "connect", "errors", "get", "open", "reports", "share"]

TYPE_CHECKING = False
if TYPE_CHECKING:
    from trimaran import errors, reports
    from trimaran.client import Client, connect, get, open, share
    from trimaran.errors import TrimaranError
else:

    def __getattr__(name):
        if name not in __all__:
            raise AttributeError(f"module 'trimaran' has no attribute {name!r}")
        import importlib  # noqa: PLC0415 - see above

        if name in ("errors", "reports"):
            return importlib.import_module(f"trimaran.{name}")
        return getattr(importlib.import_module("trimaran.client"), name)

    def __dir__():
        return __all__
