"""Writes the last section of `python.md` from the methods of `trimaran.Client`. A test fails while it is out of date."""

from __future__ import annotations

import inspect
from pathlib import Path

from trimaran.client import Client
from trimaran.clusters import Clusters
from trimaran.connection import Connection
from trimaran.settings import HomeOptions
from trimaran.verbs.verb import Subject

PAGE = Path(__file__).with_name("python.md")
HEADING = "## All verbs\n"


def made() -> str:
    client = Client(Clusters(Connection(HomeOptions(home="home"))))
    subjects = {f"client.{name}": each for name, each in vars(client).items() if isinstance(each, Subject)}
    lines = ["", "`generate_python.py` makes this list. Brackets name who may call a verb."]
    for prefix, subject in ({"client": client} | subjects).items():
        lines += ["", f"### {prefix}"]
        for name in vars(type(subject)):
            if not name.startswith("_"):
                method = getattr(subject, name)
                lines += ["", f"**`{prefix}.{name}{_signature(method)}`**", "", inspect.getdoc(method) or ""]
    return PAGE.read_text(encoding="utf-8").partition(HEADING)[0] + HEADING + "\n".join(lines) + "\n"


def _signature(method: object) -> str:
    """Names and defaults. An editor shows the types."""
    signature = inspect.signature(method)  # type: ignore[arg-type]
    bare = signature.replace(
        parameters=[each.replace(annotation=each.empty) for each in signature.parameters.values()],
        return_annotation=signature.empty,
    )
    text = str(bare).replace("Meeting(lan=False, dht=False, dht_nodes=())", "Meeting()")
    return f"{text} -> {signature.return_annotation.replace('r.', '')}"


if __name__ == "__main__":
    PAGE.write_text(made(), encoding="utf-8")
