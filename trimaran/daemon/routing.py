"""Routing of RPC calls for a home that belongs to several clusters.

Group names are unique only within a cluster. A nested home records the names that refer to it, and all other names
refer to the primary cluster. Calls are routed by parameter name: `group`, `shared` (GROUP/NAME) or `entry`. The paths
`shared` and `other` may also be `trimaran://` URLs.
"""

from __future__ import annotations

import unicodedata
from contextlib import suppress
from types import NoneType
from typing import Any, get_args

from trimaran.daemon.connection import Connection
from trimaran.errors import NotFoundError, TrimaranError, usage_error
from trimaran.hints import command_line, shell_line
from trimaran.home import home_for_group, nested_homes
from trimaran.rpc.groups import Groups
from trimaran.rpc.method import Routing, RpcMethod
from trimaran.settings import load_home_options
from trimaran.values import strip_scheme


class Clusters:
    """Routes each call to the right daemon. `first` is the connection for the home's primary cluster.

    With `has_others=False`, nested homes are ignored, and every call goes to `first`.
    """

    def __init__(self, first: Connection, *, has_others: bool = True) -> None:
        self._has_others = has_others
        self.first = first
        self._others: dict[object, Connection] = {}  # The keys are the paths of the nested homes.

    def others(self) -> list[Connection]:
        """Return the connections to the additional clusters. There are none if an option overrides the trackers."""
        homes = []
        if self._has_others and self.first.follows_home:
            homes = nested_homes(self.first.home)
        # The homes are listed on each call, because `join` adds them. Their connections are kept for `close`.
        others = [
            self._others.setdefault(home, Connection(load_home_options(home), self.first.on_wait))
            for home in homes
        ]
        if self.first.is_closed:  # Connections that were created after `close` must be closed too.
            self.close()
        return others

    def connections(self) -> list[Connection]:
        return [self.first, *self.others()]

    def for_group(self, group: str | None) -> Connection:
        """Return the connection to the group's cluster, which defaults to the primary cluster."""
        if group is None:
            return self.first
        home = home_for_group(self.first.home, unicodedata.normalize("NFC", group))
        if home == self.first.home:
            return self.first
        return next((other for other in self.others() if other.home == home), self.first)

    def reopened(self) -> Clusters:
        """Return a router for the same daemons, which is open even if this one is closed."""
        return Clusters(type(self.first)(self.first.options), has_others=self._has_others)

    def close(self) -> None:
        for connection in (self.first, *self._others.values()):
            connection.close()

    def call(self, method: RpcMethod, arguments: dict[str, Any]) -> Any:
        """Send a call to the cluster or clusters that its routing selects, and return the result."""
        arguments = arguments | {
            name: strip_scheme(arguments[name]) for name in ("shared", "other") if arguments.get(name)
        }
        if method.routing is Routing.EACH_CLUSTER:
            return [row for connection in self.connections() for row in connection.call(method, arguments)]
        if method.routing is Routing.ANY_CLUSTER:
            for other in self.others():
                with suppress(NotFoundError):
                    return other.call(method, arguments)
            # No additional cluster has it. The primary cluster is tried below, and its error is final.
        # An optional `group` that is None stands for the user's only group.
        is_group_none = "group" in arguments and arguments["group"] is None
        if is_group_none and NoneType in get_args(method.types["group"]):
            arguments = arguments | {"group": self.only_group()}
        target = arguments.get("group") or arguments.get("shared")
        if "entry" in arguments:
            target = arguments["entry"].group
        if not isinstance(target, str):  # The call names no group.
            return self.first.call(method, arguments)
        group = target.partition("/")[0]
        connection = self.for_group(group)
        if connection is not self.first and method.routing is Routing.UNAMBIGUOUS_GROUP:
            self._reject_if_ambiguous(group, connection)
        return connection.call(method, arguments)

    def only_group(self) -> str:
        """Return the user's only group. Raises TrimaranError if there are none or several."""
        found = [
            (group.name, connection)
            for connection in self.connections()
            for group in Groups(connection).list(own=True)
            if group.role  # Without a role, the user has only asked to join.
        ]
        names = [name for name, _ in found]
        if not names:
            hint = f"To create one: {command_line('group create', 'GROUP')}"
            raise usage_error("You are in no group yet.", hint, code="group-needed")
        if len(names) > 1:
            raise usage_error(
                f"You are in several groups: {', '.join(names)}.", "Specify the group.", code="group-needed"
            )
        ((name, connection),) = found
        if self.for_group(name) is not connection:
            raise usage_error(
                f"The name of your only group, {name}, refers to a different cluster. Nothing was done.",
                f"Add: {shell_line('--home', connection.home)}",
                code="group-needed",
            )
        return name

    def _reject_if_ambiguous(self, group: str, other: Connection) -> None:
        """Raise UsageError if the primary cluster has a group of the same name, so that files reach the right people.

        The user may have joined that group from another device.
        """
        names = []
        with suppress(TrimaranError):  # The primary cluster may no longer exist.
            names = [own_group.name for own_group in Groups(self.first).list(own=True)]
        if group in names:
            raise usage_error(
                f"You have a group {group} in two clusters. Nothing was done.",
                f"For the primary cluster, add `{shell_line('--config', self.first.home / 'config.toml')}`. "
                f"For the other one, add: {shell_line('--home', other.home)}",
            )
