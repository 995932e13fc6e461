"""The `demo` command and its options. The demo package implements the scenario."""

from __future__ import annotations

from typing import Annotated

from cyclopts import Parameter

from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.demo.main import run_demo


async def demo(
    *,
    file: Annotated[
        str, Parameter(name=["--file", "-f"], metavar="PATH", help="Share this file or folder.")
    ] = "",
    keep: Annotated[bool, Parameter(help="Keep the demo's folder with all logs and files.")] = False,
    kill: Annotated[
        bool,
        Parameter(
            name="--kill",
            negative="--no-kill",
            help="Kill the leader, a seeder and a sharer (default).",
        ),
    ] = True,
    picture: Annotated[str, Parameter(metavar="SVG", help="Also save the output as an SVG image.")] = "",
    common: CommonOptions = DEFAULTS,
) -> int:
    """Watch a download survive the loss of a tracker and a seeder, on this device.

    The demo starts three trackers and four peers in a temporary folder, shows the piece map of a download, and compares the copy with
    the original. It then destroys a sharer's device, and downloads that user's file from a replica. Finally it stops
    all processes and removes the folder.

    For example:

        trimaran demo --file holiday.mkv
    """
    return await run_demo(file=file, keep=keep, kill=kill, picture=picture, common=common)
