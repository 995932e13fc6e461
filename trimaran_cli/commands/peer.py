"""The long-running peer, and its bandwidth limits."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from typing import Annotated

from cyclopts import App, Parameter

from trimaran.protocol import Lifetime
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.output import Output

from .arguments import Advertise, DownloadLimit, Listen, MapPort, UploadLimit
from .status import request_line

app = App(name="peer", help="Run a peer.")


@app.command
def run(
    *,
    listen: Listen = "",
    advertise: Advertise = "",
    limit_upload: UploadLimit = "",
    limit_download: DownloadLimit = "",
    map_port: MapPort = False,
    on_demand: Annotated[bool, Parameter(show=False)] = False,  # see `trimaran.processes.start_peer`
    common: CommonOptions = DEFAULTS,
) -> Awaitable[None]:
    """Run this home's peer until Ctrl-C. It serves your shares, and continues unfinished downloads.

    It prints one line when it is ready. While it runs, other commands in the same home use it. If `trimaran start` has
    created a tracker in this home, the tracker runs too.
    """
    tell_ready = _detach() if on_demand else lambda: None
    from trimaran_cli.own_peer import run_peer  # noqa: PLC0415 - the engine takes long to load

    out = Output.of(common)

    def report_ready(peer_id: str, address: str) -> None:
        out.answer(
            {"peer_id": peer_id, "listen": address, "pid": os.getpid()},
            f"The peer {peer_id} serves at {address} (process {os.getpid()}).",
        )
        tell_ready()

    return run_peer(
        common.with_flags(
            listen=listen,
            advertise=advertise,
            limit_upload=limit_upload,
            limit_download=limit_download,
            map_port=map_port,
        ),
        lifetime=Lifetime.ON_DEMAND if on_demand else Lifetime.LASTING,
        on_ready=report_ready,
        on_request=lambda request: out.note(request_line(request)),
    )


def _detach() -> Callable[[], object]:
    """Go on in a child process. This process ends when the child calls the returned function, or with its exit code."""
    reading, writing = os.pipe()
    if child := os.fork():
        os.close(writing)
        os._exit(0 if os.read(reading, 1) else os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    return lambda: os.write(writing, b"!")


@app.command(show=False)
def answer(*, common: CommonOptions = DEFAULTS) -> Awaitable[None]:
    """Perform one call of the library (`trimaran.processes.helper_process`)."""
    from trimaran_cli.own_peer import answer_one_call  # noqa: PLC0415

    return answer_one_call(common)
