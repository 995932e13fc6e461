"""Authentication for the web UI: one-time login codes, bearer tokens, and a check of the client's OS user.

The URL that `trimaran ui` prints contains a login code. The browser exchanges the code for a token, and keeps
the token in the tab's session storage. Cookies are not used, because a browser sends the cookies of a host to
every port, including the ports of other users' programs.

Codes and tokens exist only in memory. After the server stops, any local user can bind its port and collect
the tokens of open tabs, so a token must not outlive the server.

A token may act as an operator of the cluster only in the first `OPERATOR_SECONDS` after its code was created, as with
sudo. Only a program of the OS user can create a code, so a token that is stolen later cannot hand out the CA's key.
"""

from __future__ import annotations

import secrets
import time
from typing import Final, NamedTuple

from cluster.api.invite_links import hash_secret
from peer.caches import evict_oldest

CODE_SECONDS: Final = 600.0
TOKEN_SECONDS: Final = 30 * 86_400.0
OPERATOR_SECONDS: Final = 900.0
TOKENS_MAX: Final = 32


class _Validity(NamedTuple):
    """The Unix times at which a code or token expires, and at which it stops acting as an operator."""

    expiry: float = 0.0
    operator_until: float = 0.0


class WebUiAuth:
    """Issues and validates login codes and tokens. Use it only on the event loop."""

    def __init__(self) -> None:
        # Both map the SHA-256 of a secret to its validity, oldest first.
        self._codes: dict[str, _Validity] = {}
        self._tokens: dict[str, _Validity] = {}

    def new_code(self, operator_until: float | None) -> str:
        """Return a login code that can be used once within `CODE_SECONDS`.

        A code that a tab asks for must get that tab's `operator_until`, or the tab could extend its own permissions.
        """
        now = time.time()
        self._codes = {digest: valid for digest, valid in self._codes.items() if valid.expiry > now}
        code = secrets.token_urlsafe(16)
        if operator_until is None:
            operator_until = now + OPERATOR_SECONDS
        self._codes[hash_secret(code)] = _Validity(now + CODE_SECONDS, operator_until)
        return code

    def exchange_code(self, code: str) -> str | None:
        """Exchange a login code for a token. Return None if the code is unknown, used or expired.

        When there are more than `TOKENS_MAX` tokens, the oldest is revoked.
        """
        now = time.time()
        validity = self._codes.pop(hash_secret(code), _Validity())
        if validity.expiry < now:
            return None
        token = secrets.token_urlsafe(32)
        self._tokens[hash_secret(token)] = validity._replace(expiry=now + TOKEN_SECONDS)
        evict_oldest(self._tokens, TOKENS_MAX)
        return token

    def is_valid(self, token: str) -> bool:
        return time.time() < self._tokens.get(hash_secret(token), _Validity()).expiry

    def operator_until(self, token: str) -> float:
        """Return the Unix time until which a token may act as an operator."""
        return self._tokens.get(hash_secret(token), _Validity()).operator_until

    def revoke_credentials(self) -> None:
        self._codes.clear()
        self._tokens.clear()
