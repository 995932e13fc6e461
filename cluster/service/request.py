"""`Request`, which a handler receives: the caller, the checked parameters and the body.

`cluster/http/dispatcher.py` creates it.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import Any

import msgspec
import orjson
from aiohttp import web

from cluster.api import problems as kinds
from cluster.api.network.acceptor import network_of
from cluster.api.tokens import SessionClaims
from cluster.service.authority import Operator
from cluster.service.problems import ProblemError
from state_machine.names import uuid7_ms
from state_machine.operations import Route
from state_machine.state.rows import peer_of_session

NO_OPERATOR = Operator("", "")
NO_SESSION = SessionClaims(user="", session_id="", epoch=0, issued_at_ms=0, expires_at_ms=0)


@dataclass(slots=True, eq=False, repr=False)
class Request:
    """`params` are the parameters in the path.

    `query` and `body` have the types that the route derives. A handler gets their fields as its operation.
    """

    http_request: web.BaseRequest
    route: Route
    params: dict[str, str]
    # Who shares the node's pools with others: see `budget.owner_of`. Without a session, "/" and the caller's network.
    owner: str = ""
    session: SessionClaims = NO_SESSION
    operator: Operator = NO_OPERATOR
    is_of_key: bool = False  # the session is that of an access key
    has_session_ended: bool = False  # it was revoked or has expired, but the route accepts that
    request_id: str = ""
    query: Any = None
    body: Any = None

    @property
    def user(self) -> str:
        return self.session.user

    @property
    def group(self) -> str:
        return self.params["group"]

    @property
    def network(self) -> str:
        """The caller's IPv4 address or IPv6 network, by which callers without a session are counted."""
        return network_of(self.http_request.remote or "")

    @property
    def caller(self) -> str:
        """Who is charged: the user of an active session, or else the network after a "/", which no user name has."""
        return self.user if self.user and not self.has_session_ended else f"/{self.network}"

    @property
    def computer(self) -> str:
        """As `caller`, but each peer of an access key counts alone. Its key has quotas of its own (`key_peers.py`)."""
        return f"{self.user}/{peer_of_session(self.session.session_id)}" if self.is_of_key else self.caller

    def request_hash(self, fields: dict[str, str] | None = None) -> bytes:
        """Return the SHA-256 of route, path, query and body, by which the state machine recognises a repeated request.

        `fields` replace or add fields of the body. The hash is written to the log, so a handler replaces passwords by
        their slow hashes, which cannot be guessed from it.
        """
        body = msgspec.to_builtins(self.query) | (msgspec.to_builtins(self.body) or {}) | (fields or {})
        digest = hashlib.sha256(self.route.name.encode())
        for name in sorted(self.params):
            digest.update(b"\0" + self.params[name].encode("utf-8", "surrogatepass"))
        digest.update(b"\0\0" + orjson.dumps(body, option=orjson.OPT_SORT_KEYS))
        return digest.digest()


def check_request_id(key: str | None, now_ms: int, ahead_ms_max: int) -> str:
    """Return the Idempotency-Key if it is a UUIDv7 in canonical form. Raises `ProblemError`."""
    if key is None:
        raise ProblemError(
            kinds.INVALID,
            "This request changes something, so it needs an Idempotency-Key.",
            field="Idempotency-Key",
            hint="Send a header Idempotency-Key with a new UUIDv7; repeat the same key to retry.",
        )
    created_ms = uuid7_ms(key)
    if created_ms is None:
        raise ProblemError(
            kinds.INVALID,
            "The Idempotency-Key is not a UUIDv7 in canonical (lower-case) form.",
            field="Idempotency-Key",
        )
    if created_ms > now_ms + ahead_ms_max:
        raise ProblemError(
            kinds.INVALID,
            "The time in the Idempotency-Key is in the future.",
            field="Idempotency-Key",
            hint="Set this computer's clock, then send it again with a new key.",
        )
    return key
