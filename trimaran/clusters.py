"""The cluster to which a call goes, when a home has several (`home.py`): that of the group which the call names."""

from __future__ import annotations

import unicodedata
from contextlib import suppress
from types import NoneType
from typing import Any, get_args

from trimaran.connection import Connection
from trimaran.errors import NotFoundError, TrimaranError, usage_error
from trimaran.hints import command_line, shell_line
from trimaran.home import home_of_group, other_homes
from trimaran.settings import options_of_home
from trimaran.verbs.groups import Groups
from trimaran.verbs.verb import Asks, Verb


class Clusters:
    """Sends calls to the peers of a home. `first` leads to the peer of its first cluster."""

    def __init__(self, first: Connection, *, has_others: bool = True) -> None:
        self._has_others = has_others
        self.first = first
        self._others: dict[object, Connection] = {}  # by home

    def others(self) -> list[Connection]:
        """The connections to the further clusters. None of them counts if an option names the trackers."""
        homes = (
            other_homes(self.first.options.home_folder)
            if self._has_others and self.first.follows_home
            else []
        )
        others = [self._others.setdefault(home, self.first.to(options_of_home(home))) for home in homes]
        if self.first.is_closed:
            self.close()
        return others

    def of_group(self, group: str | None) -> Connection:
        if group is None:
            return self.first
        home = home_of_group(self.first.options.home_folder, unicodedata.normalize("NFC", group))
        return next((other for other in self.others() if other.options.home_folder == home), self.first)

    def close(self) -> None:
        for connection in (self.first, *self._others.values()):
            connection.close()

    def call(self, verb: Verb, arguments: dict[str, Any]) -> Any:
        if verb.asks is Asks.EACH_CLUSTER:
            return [row for each in (self.first, *self.others()) for row in each.call(verb, arguments)]
        if verb.asks is Asks.ANY_CLUSTER:
            for other in self.others():
                with suppress(NotFoundError):
                    return other.call(verb, arguments)
        if arguments.get("group", "") is None and NoneType in get_args(verb.types["group"]):
            arguments = arguments | {"group": self.only_group()}
        named = arguments.get("group") or arguments.get("shared")
        if "entry" in arguments:
            named = arguments["entry"].group
        if not isinstance(named, str):
            return self.first.call(verb, arguments)
        group = named.partition("/")[0]
        connection = self.of_group(group)
        if connection is not self.first and verb.asks is Asks.UNAMBIGUOUS_GROUP:
            self._refuse_if_ambiguous(group, connection)
        return connection.call(verb, arguments)

    def only_group(self) -> str:
        """Return the user's only group. Raises TrimaranError if there are none or several."""
        found = [
            (group.name, each)
            for each in (self.first, *self.others())
            for group in Groups(each).list(own=True)
            if group.role
        ]
        names = [name for name, _ in found]
        if len(names) != 1:
            raise usage_error(
                f"You are in several groups: {', '.join(names)}." if names else "You are in no group yet.",
                "Name the one that you mean."
                if names
                else f"To create one: {command_line('group create', 'GROUP')}",
                code="group-needed",
            )
        ((name, connection),) = found
        if self.of_group(name) is not connection:
            raise usage_error(
                f"Your only group, {name}, is in another cluster than that name leads to. Nothing was done.",
                f"Add: {shell_line('--home', connection.options.home_folder)}",
                code="group-needed",
            )
        return name

    def _refuse_if_ambiguous(self, group: str, other: Connection) -> None:
        """On another machine, the user may have entered a group of the same name. Files must not go to the wrong people."""
        names = []
        with suppress(TrimaranError):  # the first cluster may be gone
            names = [each.name for each in Groups(self.first).list(own=True)]
        if group in names:
            raise usage_error(
                f"You have a group {group} in two clusters. Nothing was done.",
                f"For that of your first cluster, add `{shell_line('--config', self.first.options.home_folder / 'config.toml')}`. "
                f"For the other one, add: {shell_line('--home', other.options.home_folder)}",
            )
