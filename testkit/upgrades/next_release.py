"""A synthetic next release, which does everything that the compatibility rules allow a later release to do.

It renames a file in each kind of directory, in two migration steps that kill the process the first time that they
begin and end. It adds a frame, and fields to frames, requests and responses. A folder that
has the file `LATER_FORMAT_FILE` gets a manifest of a new format.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from cluster.node.data_folder import DATA_FORMAT
from peer.replica.directory import REPLICA_FORMAT
from testkit.upgrades.releases import Installation, Patch, install_checkout
from trimaran import __version__
from trimaran.home import HOME_FORMAT

NEXT_VERSION: Final = "1.999.0"
LATER_FORMAT_FILE: Final = "future.txt"
KILLS_PER_DIRECTORY: Final = 4

_STEPS: Final = """

def _step(old, new):
    def run(directory):
        _die_once(directory, f"before {{new}}")
        if (directory / old).exists():
            (directory / old).rename(directory / new)
        _die_once(directory, f"after {{new}}")

    return run


def _die_once(directory, point):
    import os, pathlib, signal

    marker = pathlib.Path({kills!r}, f"{{directory.name}} {{point.replace('/', ' ')}}")
    if marker.parent.exists() and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)


MIGRATION_STEPS = {{
    **MIGRATION_STEPS,
    {current} + 1: _step({name!r}, {name!r} + "-halfway"),
    {current} + 2: _step({name!r} + "-halfway", {name!r} + "-next"),
}}
"""


def install_next_release(folder: Path, kills: Path) -> Installation:
    """Install the next release. While the directory `kills` exists, each kill of a migration leaves a file in it."""

    def migration(
        format_path: str, steps_path: str, declaration: str, current: int, name: str
    ) -> list[Patch]:
        steps = _STEPS.format(kills=str(kills), current=current, name=name)
        return [
            Patch(format_path, f"current={current},", f"current={current + 2},"),
            Patch(steps_path, declaration, f"{steps}\n{declaration}"),
        ]

    home, tracker, replica = "peer/home/home.py", "cluster/node/data_folder.py", "peer/replica/directory.py"
    patches = [
        Patch("trimaran/version.py", f'"{__version__}"', f'"{NEXT_VERSION}"'),
        *migration("trimaran/home.py", home, "class HomeInUseError", HOME_FORMAT.current, "login.json"),
        Patch(
            "trimaran/home.py",
            'SIGN_IN_FILE: Final = "login.json"',
            'SIGN_IN_FILE: Final = "login.json-next"',
        ),
        *migration(tracker, tracker, "def migrate(", DATA_FORMAT.current, "raft"),
        Patch(tracker, 'path / "raft"', 'path / "raft-next"'),
        *migration(replica, replica, "def migrate(", REPLICA_FORMAT.current, ".trimaran/shares"),
        Patch(replica, '{METADATA_FOLDER}/shares"', '{METADATA_FOLDER}/shares-next"'),
        # A replica is recognized before it is migrated, so a real step of this kind would need this change too.
        Patch(replica, "os.path.isdir(folder / SHARES)", 'any(folder.glob(".trimaran/shares*"))'),
        *_ADDITIONS,
    ]
    return install_checkout(folder, patches)


_ADDITIONS: Final = [
    Patch("peer/swarm/messages.py", "\n\nclass HaveFrame(", "    colour: str = 'red'\n\n\nclass HaveFrame("),
    Patch("peer/swarm/messages.py", "\n\nclass NextBody(", "    colour: str = 'red'\n\n\nclass NextBody("),
    Patch("peer/swarm/messages.py", "\n\nclass PagesBody(", "    colour: str = 'red'\n\n\nclass PagesBody("),
    Patch(
        "peer/swarm/connections.py",
        "        self._add(swarm, connection)\n",
        "        self._add(swarm, connection)\n        connection.send(encode(['colour', 'red']))\n",
    ),
    Patch(
        "cluster/http/dispatcher.py",
        "        return orjson.dumps(document)",
        "        return orjson.dumps(document | {'colour': 'red'})",
    ),
    Patch(
        "cluster/client/http_exchange.py",
        "VERSION_HEADER: __version__",
        "VERSION_HEADER: __version__, 'Colour': 'red'",
    ),
    Patch(
        "peer/manifest.py",
        "Root(number,",
        f"Root(PRIVATE_FORMAT + 1 if self.find({LATER_FORMAT_FILE!r}) else number,",
    ),
    Patch("peer/manifest.py", ".format) > PRIVATE_FORMAT:", ".format) > PRIVATE_FORMAT + 1:"),
]
