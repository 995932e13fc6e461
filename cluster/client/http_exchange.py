"""A single HTTP request to a single tracker, and the classification of its result.

* `Succeeded`: the tracker executed the request.
* `RejectedAttempt`: the tracker rejected the request (a 4xx problem document).
* `Failed`: this tracker could not serve the request, but another tracker might.

A failure must be marked `is_indefinite` unless the request certainly had no effect, because callers report the other
case to the user as "nothing was done".
"""

from __future__ import annotations

import math
import os
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Any, BinaryIO
from urllib.parse import quote, urlencode

import aiohttp
import msgspec
import orjson
from yarl import URL

from cluster.api.certificates import DATE_ERRORS, CertificateError
from cluster.api.logins import Login
from cluster.api.positions import POSITION_HEADER
from cluster.api.problems import ROLLED_BACK
from cluster.api.routes import VERSION_HEADER
from cluster.api.types import Problem
from cluster.client.idempotency import update_clock_offset
from cluster.client.latest_position import LatestPosition
from cluster.client.trusted_ca import TrustedCa
from state_machine.schema.operations import Access, Operation, Route
from trimaran.version import __version__

RESPONSE_BYTES_MAX = 64 << 20  # Far larger than any valid response, because lists are paginated.
CONNECT_SECONDS = 5.0  # The connect timeout for downloads.
READ_TIMEOUT_SECONDS = 30.0  # The read timeout for downloads.
WRONG_DATES_HINT = "check the date and time on this device and on the tracker"
UNTRUSTED_HINT = "check the tracker's address, and give the cluster's CA with --ca or TRIMARAN_CA"
IMPOSTOR_HINT = (
    "if this network has a login page, open it in a browser; otherwise another cluster, or a proxy that decrypts TLS, "
    "may answer at the tracker's address"
)


@dataclass(frozen=True, slots=True)
class EncodedRequest:
    route: Route
    path: str  # Percent-encoded, including the query string.
    body: bytes | None = None
    login: Login | None = None
    idempotency_key: str = ""

    @property
    def is_read(self) -> bool:
        """Whether the request changes nothing, so that its outcome is never in doubt."""
        return self.route.method == "GET" or self.route.changes_nothing

    def headers(self, accept: str) -> dict[str, str]:
        headers = {"Accept": f"{accept}, application/problem+json", VERSION_HEADER: __version__}
        if self.body is not None:
            headers["Content-Type"] = "application/json"
        if self.idempotency_key:
            headers["Idempotency-Key"] = self.idempotency_key
        return headers


def is_node_local_rejection(problem: Problem) -> bool:
    """Return whether a rejection may be caused by one node's clock or local state.

    A node with a wrong clock sees valid access keys as expired, and new idempotency keys as dated in the future.
    """
    return problem.code == "unauthenticated" or (
        problem.code == "invalid" and problem.field == "Idempotency-Key"
    )


@dataclass(frozen=True, slots=True)
class Succeeded:
    value: object


@dataclass(frozen=True, slots=True)
class RejectedAttempt:
    problem: Problem

    @property
    def is_replicated(self) -> bool:
        """Whether the rejection came from the state machine, and so holds for every attempt with the same
        key.

        This is inferred from the status. Each node checks authentication (401), body timeouts (408), size
        limits (413), media types (415) and rate limits (429) locally, before the request reaches the log. Any
        other 4xx status counts as replicated, even if the node found the error itself, as with a malformed
        body.
        """
        return self.problem.status not in (401, 408, 413, 415, 429)


@dataclass(frozen=True, slots=True)
class Failed:
    message: str
    is_indefinite: bool  # True if the request may have taken effect.
    retry_after_seconds: float | None = None
    is_permanent: bool = False  # True if retrying at this tracker would fail again.
    code: str = "cluster-unavailable"
    hint: str = ""
    problem: Problem | None = None  # The problem document, if the tracker sent one.


AttemptResult = Succeeded | RejectedAttempt | Failed


class _UnusableLoginError(aiohttp.ClientError):
    """The file with the login's key cannot be loaded."""


# Errors that occur before the request is sent.
_NOT_SENT = (
    aiohttp.ClientConnectorError,
    aiohttp.ConnectionTimeoutError,
    aiohttp.InvalidURL,
    _UnusableLoginError,
)


def exact_timeout(total_seconds: float, connect_seconds: float | None = None) -> aiohttp.ClientTimeout:
    """Return a timeout without aiohttp's default rounding of timeouts over five seconds to whole seconds."""
    return aiohttp.ClientTimeout(total=total_seconds, connect=connect_seconds, ceil_threshold=math.inf)


class Exchange:
    """Sends requests over a shared aiohttp session, without retries."""

    def __init__(self, http: aiohttp.ClientSession, trusted_ca: TrustedCa, position: LatestPosition) -> None:
        self.position = position
        self._http = http
        self._trusted_ca = trusted_ca

    @property
    def is_closed(self) -> bool:
        return self._http.closed

    def open(
        self,
        url: str,
        request: EncodedRequest,
        timeout: aiohttp.ClientTimeout,
        accept: str = "application/json",
    ) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
        """Send `request` to the tracker at `url`, and provide its response. Redirects are never followed."""
        if self.is_closed:
            raise aiohttp.ClientConnectionError("the client was closed")
        tls = self._trusted_ca
        if request.login is not None:
            try:
                tls = tls.presenting(request.login)
            except CertificateError as error:
                raise _UnusableLoginError(str(error)) from error
        headers = request.headers(accept)
        if self.position.text and request.route.access is Access.LOGIN:
            headers[POSITION_HEADER] = self.position.text
        return self._http.request(
            request.route.method,
            URL(url + request.path, encoded=True),
            data=request.body,
            headers=headers,
            ssl=tls,
            timeout=timeout,
            allow_redirects=False,
        )

    async def send(
        self, url: str, request: EncodedRequest, *, connect_seconds: float, total_seconds: float
    ) -> AttemptResult:
        """Send the request to the tracker at `url`. Network errors and timeouts are returned as `Failed`."""
        try:
            async with self.open(url, request, exact_timeout(total_seconds, connect_seconds)) as response:
                body = await read_body(response)
                if request.route.access is Access.LOGIN:
                    self.position.advance(response.headers.get(POSITION_HEADER, ""))
                # `update_clock_offset` sets the offset by which new idempotency keys are dated, so the date must
                # come from a node with a correct clock. A node with a wrong clock rejects all logins, but
                # may still serve open routes. A 400 counts too, because it may reject a key for being dated
                # in the future, and the next key must then be corrected.
                is_login_accepted = response.status == 200 and request.route.access is Access.LOGIN
                if response.status == 400 or is_login_accepted:
                    update_clock_offset(response.headers.get("Date"))
                return _classify_response(request, response, body)
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            return classify_failure(error, has_ca=self._trusted_ca.has_ca_file)

    async def download(self, url: str, request: EncodedRequest, file: BinaryIO) -> AttemptResult:
        """Stream the response body into `file`, replacing its content. There is no overall timeout."""
        timeout = aiohttp.ClientTimeout(sock_connect=CONNECT_SECONDS, sock_read=READ_TIMEOUT_SECONDS)
        try:
            async with self.open(url, request, timeout) as response:
                if response.status != 200:
                    return _classify_response(request, response, await read_body(response))
                file.seek(0)
                file.truncate()
                async for part in response.content.iter_any():
                    file.write(part)
                return Succeeded(None)
        except (aiohttp.ClientError, TimeoutError) as error:
            return classify_failure(error, has_ca=self._trusted_ca.has_ca_file)


async def read_body(response: aiohttp.ClientResponse) -> bytes:
    """Read a whole response body. Raises `aiohttp.ClientError` if it is too large or is cut off."""
    parts: list[bytes] = []
    size = 0
    async for part in response.content.iter_any():
        size += len(part)
        if size > RESPONSE_BYTES_MAX:
            raise aiohttp.ClientPayloadError(f"the response is larger than {RESPONSE_BYTES_MAX} bytes")
        parts.append(part)
    return b"".join(parts)


def classify_failure(error: Exception, *, has_ca: bool = True) -> Failed:
    """Classify an aiohttp or operating system error, including whether the request may have been sent.

    `has_ca` says whether the client has the cluster's CA, which decides the hint for an untrusted certificate.
    """
    if isinstance(error, aiohttp.ClientConnectorCertificateError | aiohttp.ClientConnectorSSLError):
        cause = getattr(error, "certificate_error", None) or error.os_error
        reason = getattr(cause, "verify_message", None) or getattr(cause, "reason", None) or str(cause)
        hint = IMPOSTOR_HINT if has_ca else UNTRUSTED_HINT
        if getattr(cause, "verify_code", None) in DATE_ERRORS:
            hint = WRONG_DATES_HINT
        return Failed(
            f"its certificate is not trusted ({reason})",
            is_indefinite=False,
            is_permanent=True,
            code="untrusted-tracker",
            hint=hint,
        )
    if isinstance(error, _NOT_SENT):
        if isinstance(error, TimeoutError):
            return Failed("connection timed out", is_indefinite=False)
        # Prefer the system's error text, because asyncio's message repeats the address.
        error_number = getattr(error, "errno", None)
        system_message = (
            os.strerror(error_number) if isinstance(error_number, int) and error_number > 0 else ""
        )
        reason = system_message or getattr(error, "strerror", None) or str(getattr(error, "os_error", error))
        return Failed(f"no connection ({reason})", is_indefinite=False)
    if isinstance(error, TimeoutError):
        return Failed("request timed out", is_indefinite=True)
    return Failed("connection lost before the response", is_indefinite=True)


def classify_error(response: aiohttp.ClientResponse, body: bytes) -> RejectedAttempt | Failed:
    status, problem = response.status, _parse_problem(response, body)
    if problem is None:
        # The response came from something else, such as a proxy, which may have forwarded the request before
        # it returned a 5xx.
        return Failed(f"unexpected HTTP {status} response, not from a tracker", is_indefinite=status >= 500)
    if status < 500:
        return RejectedAttempt(problem)
    return Failed(
        problem.detail or problem.title,
        is_indefinite=problem.outcome == "indefinite",
        retry_after_seconds=problem.retry_after_seconds,
        # A command that triggers a bug would trigger it again, so each tracker is tried only once.
        is_permanent=status == 501 or problem.reason == "internal" or problem.code == ROLLED_BACK.code,
        code=problem.code,
        hint=problem.hint,
        problem=problem,
    )


def _classify_response(
    request: EncodedRequest, response: aiohttp.ClientResponse, body: bytes
) -> AttemptResult:
    if not 200 <= response.status < 300:
        return classify_error(response, body)
    if request.route.response_type is None:
        return Succeeded(body)
    try:
        return Succeeded(msgspec.convert(orjson.loads(body), request.route.response_type))
    except orjson.JSONDecodeError, msgspec.ValidationError:
        return Failed("malformed response", is_indefinite=True)


def _parse_problem(response: aiohttp.ClientResponse, body: bytes) -> Problem | None:
    """Return the problem document in a response, or None if there is no valid one."""
    if response.content_type != "application/problem+json":
        return None
    try:
        problem = msgspec.convert(orjson.loads(body), Problem, strict=True)
    except orjson.JSONDecodeError, msgspec.ValidationError:
        return None
    code = problem.code or problem.type.rsplit("/", 1)[-1]
    return msgspec.structs.replace(problem, status=response.status, code=code)


def encode_request(
    operation: Operation[Any], *, login: Login | None = None, key: str = "", cursor: str = ""
) -> EncodedRequest:
    """Return the HTTP request for an operation. `key` is the Idempotency-Key, and `cursor` selects a page."""
    route = operation.route
    values = msgspec.structs.asdict(operation) | {"cursor": cursor}

    def select(part: type[msgspec.Struct]) -> Any:
        return part(**{name: values[name] for name in part.__struct_fields__ if name in values})

    path = route.path.format_map(
        {name: quote(str(values[name]), safe="") for name in route.path_type.__struct_fields__}
    )
    # A query struct omits the parameters that have their default value, such as a flag that is False.
    if query := msgspec.to_builtins(select(route.query_type)):
        query = {name: "true" if value is True else value for name, value in query.items()}
        path += "?" + urlencode(query, doseq=True, quote_via=quote)
    body = None
    if route.body is not None:
        # An operation either has the whole body in a field named `body`, or has the body's fields itself.
        content = values["body"] if route.has_body_field else select(route.body)
        body = orjson.dumps(msgspec.to_builtins(content))
    idempotency_key = key if route.writes else ""  # `writes` is true for the routes that need a key.
    return EncodedRequest(route, path, body, login, idempotency_key)
