"""The per-request context that the dispatcher builds and passes to each handler, and Idempotency-Key checks.

A caller is a device that is logged in, an operator, or unauthenticated. `NO_LOGIN` and `NO_OPERATOR` stand for the
credentials that the caller lacks, so `user` is "" without a login.

Three names identify a caller in limits. From coarse to fine: `owner` merges all access keys of one creator,
`caller` is one user or key, and `device` separates the peers of a key.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import Any

import msgspec
from aiohttp import web
from msgspec.structs import asdict

from cluster.api import problems as kinds
from cluster.api.logins import LoginClaims
from cluster.api.positions import POSITION_HEADER
from cluster.api.routes import VERSION_HEADER
from cluster.service.authority import Operator
from cluster.service.problems import ProblemError
from state_machine.commands import AnyCommand
from state_machine.limits import REQUEST_ID_AHEAD_MS_MAX
from state_machine.schema.names import uuid7_ms
from state_machine.schema.operations import Route
from trimaran.network.acceptor import client_network
from trimaran.releases import release_of

# The fields of commands that come from the node's clock and settings, and so differ between retries.
_TIME_FIELDS = frozenset({"at_ms", "ended_ms", "expires_ms", "stale_after_ms", "token_expiry_ms"})
NO_OPERATOR = Operator(name="", key="")
NO_LOGIN = LoginClaims(peer_id="", key="", name="")


@dataclass(slots=True, eq=False, repr=False)
class Request:
    """An API request with its authenticated caller and validated input.

    The dispatcher fills in the fields as its checks pass. `params` holds the path parameters. `query` and
    `body` have the types that the route derives from its operation; handlers usually read the same values
    from the operation.
    """

    http_request: web.BaseRequest
    route: Route
    params: dict[str, str]
    # The quota owner (see `resolve_quota_owner`). For an unauthenticated client, "/" followed by its network.
    owner: str = ""
    login: LoginClaims = NO_LOGIN
    operator: Operator = NO_OPERATOR
    is_logged_out: bool = False  # The login has ended, but the route accepts such callers.
    request_id: str = ""  # The Idempotency-Key. Empty on routes that do not need one.
    query: Any = None
    body: Any = None

    @property
    def user(self) -> str:
        return self.login.user

    @property
    def is_access_key(self) -> bool:
        return bool(self.login.access_key_hash)

    @property
    def group(self) -> str:
        return self.params["group"]

    @property
    def network(self) -> str:
        """The client's IPv4 address or IPv6 network, which identifies unauthenticated clients in rate limits."""
        return client_network(self.http_request.remote or "")

    @property
    def caller(self) -> str:
        """The rate limit key: the user who is logged in, or else "/" and the client's network.

        User names cannot contain "/", so the two forms never collide.
        """
        return self.user if self.user and not self.is_logged_out else f"/{self.network}"

    @property
    def device(self) -> str:
        """The per-device rate limit key: like `caller`, but each peer of an access key is counted separately."""
        return f"{self.user}/{self.login.peer_id}" if self.is_access_key else self.caller


def client_version(http_request: web.BaseRequest) -> str:
    """Return the release of Trimaran that has sent a request, or "" for any other client."""
    headers = http_request.headers
    # Release 1.0 does not name itself. A script may send a position too, but not with the same two other headers.
    is_first_release = (
        POSITION_HEADER in headers
        and headers.get("Accept", "").endswith(", application/problem+json")
        and "aiohttp/" in headers.get("User-Agent", "")
    )
    return release_of(headers.get(VERSION_HEADER, "1.0" if is_first_release else ""))


def request_hash(command: AnyCommand) -> bytes:
    """Return the SHA-256 by which the idempotency cache tells a retry from another request with the same key.

    The hash is written to the Raft log. It covers the command instead of the request, whose password could
    otherwise be guessed quickly.
    """
    fields = {name: value for name, value in asdict(command).items() if name not in _TIME_FIELDS}
    return hashlib.sha256(msgspec.msgpack.encode((type(command).__name__, fields), order="sorted")).digest()


def check_request_id(key: str, now_ms: int) -> str:
    """Return the Idempotency-Key. Raises `ProblemError` unless it is a UUIDv7 (RFC 9562) that is not in the future."""
    created_ms = uuid7_ms(key)
    if created_ms is None:
        raise ProblemError(
            kinds.INVALID,
            "This request changes something, so it needs an Idempotency-Key that is a UUIDv7 in lower case.",
            field="Idempotency-Key",
            hint="Send a header Idempotency-Key with a new UUIDv7; repeat the same key to retry.",
        )
    if created_ms > now_ms + REQUEST_ID_AHEAD_MS_MAX:
        raise ProblemError(
            kinds.INVALID,
            "The time in the Idempotency-Key is in the future.",
            field="Idempotency-Key",
            hint="Correct this device's clock, then retry with a new key.",
        )
    return key
