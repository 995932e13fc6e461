"""Predicts what the user may do with a share, so that the web UI and error hints suggest only what can work.

The trackers make the real decision. Whatever is unknown here counts as allowed.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from cluster.api import types as t
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from state_machine.schema.names import is_key_user
from trimaran.errors import ConflictError, DeniedError, TrimaranError
from trimaran.formatting import format_user
from trimaran.hints import command_line
from trimaran.reports import SharedFile

ASK_SECONDS_MAX: Final = 5.0


class FilePermissions(Struct, frozen=True):
    """The permissions of one user in one group. `role` and the setting `editors` are None if unknown."""

    user: str
    role: str | None = None
    editors: t.EDITORS | None = None

    @classmethod
    async def fetch(cls, trackers: TrackerClient, group: str, user: str) -> FilePermissions:
        """Ask the trackers for the user's role and the group's setting. Both are None if a request fails."""
        quick = trackers.with_timeout(ASK_SECONDS_MAX)
        try:
            return cls(
                user,
                (await quick.show_group(group)).role,
                (await quick.list_revocations(group)).settings.editors,
            )
        except TrackerError:
            return cls(user)

    def may_manage(self, file: t.FileView | SharedFile) -> bool:
        """Whether the user may rename and remove a file."""
        if self.role == "reader" or is_key_user(self.user):
            return False
        return self.role != "member" or file.owner in (self.user, "")

    def may_replace(self, file: t.FileView | SharedFile) -> bool:
        """Whether the user may share a new version of a file, and restore an earlier one."""
        is_open = self.editors != "sharers" or file.editors == "all" or is_key_user(self.user)
        return self.role != "reader" and (is_open or self.may_manage(file))

    def name_taken_error(self, file: t.FileView, outcome: str) -> TrimaranError:
        """Return the error for publishing different content under the name of an existing file.

        The hint suggests only what the user is permitted to do. `outcome` is a sentence that ends the
        message.
        """
        if self.may_replace(file):
            return ConflictError(
                f"{file.group} already has a file {file.name}. {outcome}",
                code="conflict",
                hint="To publish a new version, add --replace. Otherwise, choose another name with --name.",
            )
        return DeniedError(
            f"{file.group} already has a file {file.name}, and only {format_user(file.owner)} or an admin may replace it. {outcome}",
            code="denied",
            hint="Choose another name with --name. Its owner can let all members edit it: "
            + command_line("sync editors", f"{file.group}/{file.name}", "all"),
        )
