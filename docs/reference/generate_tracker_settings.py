"""Writes `tracker-settings.md` from the definitions of the settings: names, defaults and comments.

python docs/reference/generate_tracker_settings.py
"""

from __future__ import annotations

import ast
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGE = Path(__file__).with_name("tracker-settings.md")
TABLES = (
    (
        "service",
        "cluster/service/settings.py",
        "ServiceSettings",
        "Users, peers and their requests.",
    ),
    (
        "raft_settings",
        "cluster/raft/settings.py",
        "RaftSettings",
        "Agreement between the nodes. Use the same settings on all nodes.",
    ),
)
HEAD = """# Settings of a tracker

<!-- Written by `docs/reference/generate_tracker_settings.py` from the code; do not edit. -->

`tracker init` writes the settings to `node.toml` in the data folder. An environment variable replaces a setting of the file,
and a flag of `trimaran tracker run` replaces both. A tracker does not start with a wrong setting, and says which one it is.

| key in `node.toml` | environment | default | meaning |
|---|---|---|---|
| `node_id` | `TRIMARAN_NODE_ID` | | name of the node: a-z, 0-9 and `-`; never change it |
| `http` | `TRIMARAN_HTTP` | | URL for users |
| `raft` | `TRIMARAN_RAFT` | | host:port for other nodes |
| `http_listen` | `TRIMARAN_HTTP_LISTEN` | from `http` | host:port to listen on; if `http` has a host name, all interfaces |
| `raft_listen` | `TRIMARAN_RAFT_LISTEN` | from `raft` | the same for other nodes |
| `insecure` | `TRIMARAN_INSECURE` | `false` | no TLS, for tests only; the same on all nodes |
| `name` | `TRIMARAN_NAME` | | further host names for the certificate, like that of a load balancer, with commas |
| `peers` | `TRIMARAN_PEERS` | | new `raft` addresses of nodes that have all moved: `n1=host1:7100,n2=host2:7100` |
| `log_level` | `TRIMARAN_LOG_LEVEL` | `info` | `debug`, `info`, `warning` or `error` |

You rarely need the following settings. Write them below `[service]` or `[raft_settings]` in the file, or use variables like
`TRIMARAN_SERVICE_LEASE_SECONDS=60`.
"""
MANAGED = frozenset(
    {"cluster_id", "data_dir", "insecure", "version", "node", "founders", "may_create", "peers"}
)


def page() -> str:
    parts = [HEAD]
    for table, file, name, about in TABLES:
        parts.append(f"\n## `[{table}]`\n\n{about}\n\n| key | default | meaning |\n|---|---|---|\n")
        parts.extend(rows(ROOT / file, name))
    return "".join(parts)


def rows(file: Path, name: str) -> list[str]:
    source = file.read_text(encoding="utf-8")
    lines = source.splitlines()
    settings = next(n for n in ast.parse(source).body if isinstance(n, ast.ClassDef) and n.name == name)
    made = []
    for statement in settings.body:
        if not isinstance(statement, ast.AnnAssign) or not isinstance(statement.target, ast.Name):
            continue
        key = statement.target.id
        if key in MANAGED or statement.value is None:
            continue
        _, _, meaning = lines[statement.lineno - 1].partition("  # ")
        made.append(f"| `{key}` | {default(key, evaluate(statement.value))} | {meaning} |\n")
    return made


def evaluate(expression: ast.expr) -> float:
    """The value of a number, or of a product or shift of numbers."""
    if isinstance(expression, ast.BinOp):
        left, right = evaluate(expression.left), evaluate(expression.right)
        return int(left) << int(right) if isinstance(expression.op, ast.LShift) else left * right
    value = ast.literal_eval(expression)
    assert isinstance(value, int | float)
    return value


def default(key: str, value: float) -> str:
    """The value as it would stand in the file, and in a larger unit if it is a whole number of them."""
    units = (("MiB", 1 << 20), ("KiB", 1 << 10)) if "_bytes" in key else ()
    if "_seconds" in key:
        units = (("days", 86_400), ("min", 60))
    for unit, size in units:
        if size <= value < 1_000_000 * size and value % size == 0:
            return f"`{value}` ({value / size:g} {unit})"
    return f"`{value}`"


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
