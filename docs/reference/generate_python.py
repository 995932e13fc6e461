"""Generate the API section of the Python reference from the docstrings of `Client` and its namespaces.

Run this script after changing a public method. A test fails while the page is out of date.
"""

from __future__ import annotations

import inspect
from pathlib import Path

from trimaran.client import Client
from trimaran.daemon.connection import Connection
from trimaran.daemon.routing import Clusters
from trimaran.rpc.method import RpcNamespace
from trimaran.settings import HomeOptions

PAGE = Path(__file__).with_name("python.md")
HEADING = "## API reference\n"


def made() -> str:
    """Return the page with its handwritten part unchanged and the API section regenerated."""
    client = Client(Clusters(Connection(HomeOptions(home="home"))))
    namespaces = {
        f"client.{name}": value for name, value in vars(client).items() if isinstance(value, RpcNamespace)
    }
    lines = ["", "This section is generated from the docstrings."]
    for prefix, namespace in ({"client": client} | namespaces).items():
        lines += ["", f"### {prefix}"]
        for name in vars(type(namespace)):
            if not name.startswith("_"):
                method = getattr(namespace, name)
                lines += ["", f"**`{prefix}.{name}{_signature(method)}`**", "", inspect.getdoc(method) or ""]
    return PAGE.read_text(encoding="utf-8").partition(HEADING)[0] + HEADING + "\n".join(lines) + "\n"


def _signature(method: object) -> str:
    """Format a signature with parameter names, defaults and the return type, but no parameter types."""
    signature = inspect.signature(method)  # type: ignore[arg-type]
    bare = signature.replace(
        parameters=[
            parameter.replace(annotation=parameter.empty) for parameter in signature.parameters.values()
        ],
        return_annotation=signature.empty,
    )
    text = str(bare).replace("Discovery(lan=False, dht=False, dht_nodes=())", "Discovery()")
    return f"{text} -> {signature.return_annotation.replace('r.', '')}"


if __name__ == "__main__":
    PAGE.write_text(made(), encoding="utf-8")
