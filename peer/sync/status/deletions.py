"""Renders the notices about large deletions."""

from __future__ import annotations

from collections.abc import Iterator

from peer.sync.large_deletions import current_deletions, version_numbers
from peer.sync.planning.losses import MASS_DELETION_BYTES_MIN
from peer.sync.state.live_copy import LiveCopy
from trimaran.formatting import format_size, format_user
from trimaran.hints import command_line
from trimaran.reports import Deletion


def deletion_notices(live: LiveCopy) -> Iterator[Deletion]:
    shared = f"{live.copy.group.name}/{live.name}"
    for noted in current_deletions(live.copy.large_deletions):
        if (numbers := version_numbers(noted, live.view.history(live.copy.share_id) or ())) is None:
            continue
        versions = "-".join(map(str, sorted(set(numbers))))
        authors = [format_user(author) for author in noted.authors if author]
        if "" in noted.authors:
            authors.append("the author of a withdrawn version")
        files = "1 file" if noted.count == 1 else f"{noted.count:,} files"
        if noted.size_bytes >= MASS_DELETION_BYTES_MIN:
            files += f" ({format_size(noted.size_bytes)})"
        message = f"{' or '.join(authors)} deleted {files} from {shared}"
        if noted.directories:
            is_complete = sum(noted.directories.values()) == noted.count
            message += (
                f", in {', '.join(map(repr, noted.directories))}{'' if is_complete else ' and elsewhere'}"
            )
        yield Deletion(
            name=live.name,
            versions=versions,
            authors=list(noted.authors),
            count=noted.count,
            message=f"{message}.",
            restore_command=command_line("restore", shared, deleted_in=versions),
        )
