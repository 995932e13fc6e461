"""The demo's last step: a sharer's device is destroyed, and a member downloads the file from a replica.

ana shares, dan has the replica, and cho downloads. Each user's home is a folder of that name.
"""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

from trimaran.formatting import format_size

from .files import make_random_file, sha256_digest
from .narrator import Narrator
from .network import Network

GROUP = "studio"
FILE_BYTES = 8 << 20


async def destroy_sharing_device(network: Network, narrator: Narrator) -> bool:
    """Run the step, and return whether cho's download equals the file that ana shared."""
    file = network.folder / "ana" / "work" / "film.mkv"
    file.parent.mkdir()
    await asyncio.to_thread(make_random_file, file, FILE_BYTES)
    sha256 = await asyncio.to_thread(sha256_digest, file)
    await network.create_group(GROUP, "ana", ("cho", "dan"))
    # An admin's replica counts without an approval.
    await network.call("ana", lambda ana: ana.members.role(GROUP, "dan", "admin"))
    await network.call("dan", lambda dan: dan.replicas.add(GROUP, network.folder / "dans-replica"))
    await network.call("ana", lambda ana: ana.share(file, GROUP, wait=True))
    narrator.say(
        f"In another group, dan's device is a replica. ana shares {file.name}, and waits until it is replicated."
    )
    network.kill_peer("ana")
    await asyncio.to_thread(shutil.rmtree, network.folder / "ana")
    narrator.say(
        "ana's device is destroyed: kill -9 of her peer, and her home and file are deleted.", style="red"
    )
    # A rate of 0 is unlimited.
    report = await network.get("cho", GROUP, file.name, lambda _: None, bytes_per_second=0)
    is_equal = await asyncio.to_thread(sha256_digest, Path(report.path)) == sha256
    narrator.say(
        f"cho gets {format_size(report.received_bytes)} from {report.sources[0].user}. "
        f"The sha256 {'matches' if is_equal else 'does NOT match'} that of ana's file.",
        style="green" if is_equal else "red",
    )
    return is_equal
