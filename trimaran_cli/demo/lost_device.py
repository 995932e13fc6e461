"""The demo's last step: a sharer's device is destroyed, and a member downloads the file from a replica.

ana shares, dan has the replica, and cho downloads. Each user's home is a folder of that name.
"""

from __future__ import annotations

import shutil
from pathlib import Path

from trimaran.formatting import format_size

from .files import make_random_file, sha256_digest
from .narrator import Narrator
from .network import Network

GROUP = "studio"
FILE_BYTES = 8 << 20


def destroy_sharing_device(network: Network, narrator: Narrator) -> bool:
    """Run the step, and return whether cho's download equals the file that ana shared."""
    file = network.folder / "ana" / "work" / "film.mkv"
    file.parent.mkdir()
    make_random_file(file, FILE_BYTES)
    sha256 = sha256_digest(file)
    network.create_group(GROUP, "ana", ("cho", "dan"))
    ana, dan = network.clients["ana"], network.clients["dan"]
    ana.members.role(GROUP, "dan", "admin")  # An admin's replica counts without an approval.
    dan.replicas.add(GROUP, network.folder / "dans-replica")
    ana.share(file, GROUP, wait=True)
    narrator.say(
        f"In another group, dan's device is a replica. ana shares {file.name}, and waits until it is replicated."
    )
    network.kill_peer("ana")
    shutil.rmtree(network.folder / "ana")
    narrator.say(
        "ana's device is destroyed: kill -9 of her peer, and her home and file are deleted.", style="red"
    )
    report = network.get("cho", f"{GROUP}/{file.name}")
    is_equal = sha256_digest(Path(report.path)) == sha256
    narrator.say(
        f"cho gets {format_size(report.received_bytes)} from {report.sources[0].user}. "
        f"The sha256 {'matches' if is_equal else 'does NOT match'} that of ana's file.",
        style="green" if is_equal else "red",
    )
    return is_equal
