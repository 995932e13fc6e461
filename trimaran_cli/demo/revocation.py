"""A step of the demo: a member is removed from the group during a download, and the transfer stops.

The trackers push the revocation to the uploading peer, ana, which then rejects cho's requests. The step fails
if the download completes, or if bytes keep arriving for more than `LAST_BYTE_SECONDS_MAX`.
"""

from __future__ import annotations

import time

from trimaran.errors import TrimaranError

from .files import make_random_file
from .narrator import Narrator
from .network import BackgroundDownload, Network

FILE_BYTES = 48 << 20
FILE_BYTES_PER_SECOND = 4 << 20
REMOVED_AT_BYTES = FILE_BYTES // 12
LAST_BYTE_SECONDS_MAX = 5.0
ERROR_SECONDS_MAX = 10.0


def remove_member_during_download(network: Network, narrator: Narrator, group: str) -> float:
    """Remove cho from the group during a download from ana. Return the seconds from the removal to cho's last byte."""
    file = network.folder / "secret.bin"
    make_random_file(file, FILE_BYTES)
    ana = network.clients["ana"]
    ana.share(file, group)
    download = BackgroundDownload(
        network, "cho", f"{group}/{file.name}", REMOVED_AT_BYTES, FILE_BYTES_PER_SECOND
    )
    ana.members.remove(group, "cho")
    removed_at = time.monotonic()
    narrator.say("ana removes cho from the group while cho downloads another file from ana.")
    try:
        download.future.result(ERROR_SECONDS_MAX)
        message = ""  # The download has completed, which is a failure of this step.
    except TrimaranError as error:
        message = error.message
    except TimeoutError:
        message = "No peer sends the file any more."
    seconds = max(0.0, download.last_byte_at - removed_at)
    if not message or seconds > LAST_BYTE_SECONDS_MAX:
        raise TrimaranError(
            "ana's peer kept sending to a user who is no longer a member.",
            code="not-rejected",
            hint="Run the demo again with --keep, and report its folder.",
        )
    narrator.say(
        f"cho's last byte arrived {seconds:.1f} s later, at {download.received_bytes / FILE_BYTES:.0%} of the file. "
        "The error that cho gets:",
        message,
    )
    return seconds
