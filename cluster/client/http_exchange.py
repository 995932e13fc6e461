"""One HTTP exchange with one tracker, and how it ended. `failover.py` performs one for each attempt.

* `Answered`: the tracker carried the request out.
* `Refused`: the tracker refused the request, and every other tracker would.
* `Failed`: the tracker could not answer now; another one may.
"""

from __future__ import annotations

import asyncio
import math
import os
from dataclasses import dataclass
from typing import Any, BinaryIO
from urllib.parse import quote, urlencode

import aiohttp
import msgspec
import orjson
from yarl import URL

from cluster.api.certificates import DATE_ERRORS
from cluster.api.types import Problem
from cluster.client.idempotency import compare_clock
from state_machine.operations import Access, Operation, Route

ANSWER_BYTES_MAX = 64 << 20  # far above any answer, because lists come in pages
CONNECT_SECONDS = 5.0  # for a download
SILENCE_SECONDS = 30.0  # within a download
WRONG_DATES_HINT = "look at this computer's date and time: one of the two clocks is wrong"
UNTRUSTED_HINT = "check the tracker's address, and give the cluster's CA with --ca or TRIMARAN_CA"


@dataclass(frozen=True, slots=True)
class Request:
    route: Route
    path: str  # percent-encoded, with the query
    body: bytes | None = None
    session: str | None = None
    idempotency_key: str = ""

    @property
    def is_read(self) -> bool:
        """Whether the request changes nothing, so that its outcome is never in doubt."""
        return self.route.method == "GET" or self.route.changes_nothing

    def headers(self) -> dict[str, str]:
        headers = {"Accept": "application/json, application/problem+json"}
        if self.body is not None:
            headers["Content-Type"] = "application/json"
        if self.session:
            headers["Authorization"] = f"Bearer {self.session}"
        if self.idempotency_key:
            headers["Idempotency-Key"] = self.idempotency_key
        return headers


def rests_on_one_node(problem: Problem) -> bool:
    """Whether a refusal depends on the clock or the knowledge of the one node that answered.

    A node with a wrong clock takes valid sessions for expired, and new idempotency keys for keys from the future.
    """
    return problem.code == "unauthenticated" or (
        problem.code == "invalid" and problem.field == "Idempotency-Key"
    )


@dataclass(frozen=True, slots=True)
class Answered:
    value: object


@dataclass(frozen=True, slots=True)
class Refused:
    problem: Problem

    @property
    def is_replicated(self) -> bool:
        """Whether the replicated state refused the request, and so every earlier attempt with the same idempotency key.

        Sessions, slow and large bodies, media types and rates are checked by each node before that.
        """
        return self.problem.status not in (401, 408, 413, 415, 429)


@dataclass(frozen=True, slots=True)
class Failed:
    message: str
    is_indefinite: bool  # the request may have taken effect
    retry_after_seconds: float | None = None
    is_permanent: bool = False  # this tracker would fail again
    code: str = "cluster-unavailable"
    hint: str = ""
    problem: Problem | None = None  # when the tracker sent one


End = Answered | Refused | Failed

# Errors that occur before the request is sent.
_NOT_SENT = (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError, aiohttp.InvalidURL)


def exact_timeout(total_seconds: float, connect_seconds: float | None = None) -> aiohttp.ClientTimeout:
    """Return a timeout that ends on time. By default aiohttp rounds timeouts over five seconds up to a whole second."""
    return aiohttp.ClientTimeout(total=total_seconds, connect=connect_seconds, ceil_threshold=math.inf)


class Exchange:
    def __init__(self, http: aiohttp.ClientSession) -> None:
        self.http = http

    async def perform(
        self, url: str, request: Request, *, connect_seconds: float, total_seconds: float
    ) -> End:
        try:
            async with self.http.request(
                request.route.method,
                URL(url + request.path, encoded=True),
                data=request.body,
                headers=request.headers(),
                timeout=exact_timeout(total_seconds, connect_seconds),
                allow_redirects=False,
            ) as response:
                body = await _read(response)
                # Nodes with a wrong clock answer no request that needs a session, but may answer others.
                if response.status == 400 or (
                    response.status == 200 and request.route.access is Access.SESSION
                ):
                    compare_clock(response.headers.get("Date"))
                return _end_of(request, response.status, response.content_type, body)
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            return failure_of(error)

    async def download(self, url: str, request: Request, file: BinaryIO) -> End:
        """Write the answer to `file` from its beginning. Takes as long as data arrives."""
        timeout = aiohttp.ClientTimeout(sock_connect=CONNECT_SECONDS, sock_read=SILENCE_SECONDS)
        try:
            async with self.http.get(
                URL(url + request.path, encoded=True), headers=request.headers(), timeout=timeout
            ) as response:
                if response.status != 200:
                    return _end_of(request, response.status, response.content_type, await _read(response))
                file.seek(0)
                file.truncate()
                async for part in response.content.iter_any():
                    file.write(part)
                return Answered(None)
        except (aiohttp.ClientError, TimeoutError) as error:
            return failure_of(error)


async def _read(response: aiohttp.ClientResponse) -> bytes:
    parts: list[bytes] = []
    size = 0
    async for part in response.content.iter_any():
        size += len(part)
        if size > ANSWER_BYTES_MAX:
            raise aiohttp.ClientPayloadError(f"the answer is larger than {ANSWER_BYTES_MAX} bytes")
        parts.append(part)
    return b"".join(parts)


def failure_of(error: Exception) -> Failed:
    """Translate an error of aiohttp or the operating system."""
    if isinstance(error, aiohttp.ClientConnectorCertificateError | aiohttp.ClientConnectorSSLError):
        cause = getattr(error, "certificate_error", None) or error.os_error
        reason = getattr(cause, "verify_message", None) or getattr(cause, "reason", None) or str(cause)
        has_wrong_dates = getattr(cause, "verify_code", None) in DATE_ERRORS
        return Failed(
            f"its certificate is not trusted ({reason})",
            is_indefinite=False,
            is_permanent=True,
            code="untrusted-tracker",
            hint=WRONG_DATES_HINT if has_wrong_dates else UNTRUSTED_HINT,
        )
    if isinstance(error, _NOT_SENT):
        if isinstance(error, TimeoutError):
            return Failed("no connection in time", is_indefinite=False)
        number = getattr(error, "errno", None)  # asyncio's message repeats the address, so use the system's
        system_message = os.strerror(number) if isinstance(number, int) and number > 0 else ""
        reason = system_message or getattr(error, "strerror", None) or str(error)
        return Failed(f"no connection ({reason})", is_indefinite=False)
    if isinstance(error, TimeoutError | asyncio.TimeoutError):
        return Failed("no answer in time", is_indefinite=True)
    return Failed("the connection broke before the answer", is_indefinite=True)


def _end_of(request: Request, status: int, content_type: str, body: bytes) -> End:
    if 200 <= status < 300:
        return _decode_answer(request, body)
    problem = parse_problem(status, content_type, body)
    if problem is None:
        # Another program answered, such as a proxy, which may have passed the request on before a 5xx.
        return Failed(f"it answers {status}, but not as a tracker does", is_indefinite=status >= 500)
    if status < 500:
        return Refused(problem)
    return Failed(
        problem.detail or problem.title,
        is_indefinite=problem.outcome == "indefinite",
        retry_after_seconds=problem.retry_after_seconds,
        # A command that hits a bug would hit it again, so each tracker is asked only once.
        is_permanent=status == 501 or problem.reason == "internal",
        code=problem.code,
        hint=problem.hint,
        problem=problem,
    )


def _decode_answer(request: Request, body: bytes) -> End:
    if request.route.answer is None:
        return Answered(body)
    try:
        value: Any = msgspec.convert(orjson.loads(body), request.route.answer, strict=True)
    except (orjson.JSONDecodeError, msgspec.ValidationError):
        return Failed("its answer has another form than a tracker's", is_indefinite=True)
    return Answered(value)


def parse_problem(status: int, content_type: str, body: bytes) -> Problem | None:
    """Return the problem document in a response, or None when it holds none."""
    if content_type != "application/problem+json":
        return None
    try:
        problem = msgspec.convert(orjson.loads(body), Problem, strict=True)
    except (orjson.JSONDecodeError, msgspec.ValidationError):
        return None
    code = problem.code or problem.type.rsplit("/", 1)[-1]
    return msgspec.structs.replace(problem, status=status, code=code)


def encode_request(
    operation: Operation[Any], *, session: str | None = None, key: str = "", cursor: str = ""
) -> Request:
    """Return the HTTP request for an operation. `key` is the Idempotency-Key, and `cursor` selects a page."""
    route = operation.route
    values = msgspec.structs.asdict(operation) | {"cursor": cursor}

    def select(part: type[msgspec.Struct]) -> Any:
        return part(**{name: values[name] for name in part.__struct_fields__ if name in values})

    path = route.path.format_map(
        {name: quote(str(values[name]), safe="") for name in route.path_type.__struct_fields__}
    )
    if query := msgspec.to_builtins(select(route.query_type)):
        query = {name: "true" if value is True else value for name, value in query.items()}
        path += "?" + urlencode(query, doseq=True, quote_via=quote)
    body = None
    if route.body is not None:
        body = orjson.dumps(
            msgspec.to_builtins(values["body"] if route.has_body_field else select(route.body))
        )
    return Request(route, path, body, session, key if route.writes else "")
