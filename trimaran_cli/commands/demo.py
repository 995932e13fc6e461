"""The `demo` command, which sets up and removes the temporary directory. The demo package implements the scenario."""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from trimaran.errors import IntegrityError, NotFoundError
from trimaran.home import expand_path
from trimaran.system.features import require_feature
from trimaran.system.ownership import make_private_folder
from trimaran.system.temporary_files import temporary_directory
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.demo.narrator import Narrator
from trimaran_cli.demo.network import Network
from trimaran_cli.demo.scenario import Scenario


async def demo(
    *,
    file: Annotated[str, Parameter(alias="-f", metavar="PATH")] = "",
    keep: bool = False,
    kill: Annotated[bool, Parameter(negative="--no-kill")] = True,
    picture: Annotated[str, Parameter(metavar="SVG")] = "",
    common: CommonOptions = DEFAULTS,
) -> None:
    """Watch a download survive the loss of a tracker and a seeder, on this device.

    The demo starts three trackers and four peers in a temporary folder, shows the piece map of a download, and compares the copy with
    the original. It then destroys a sharer's device, and downloads that user's file from a replica. Finally it stops
    all processes and removes the folder.

    For example:

        trimaran demo --file holiday.mkv

    Args:
        file: Share this file or folder.
        keep: Keep the demo's folder with all logs and files.
        kill: Kill the leader, a seeder and a sharer (default).
        picture: Also save the output as an SVG image.
    """
    require_feature("demo")
    path = expand_path(file) if file else None
    if path is not None and not path.exists():
        raise NotFoundError(f"There is no {path}.", code="no-such-path", hint="Check --file.")
    parent = temporary_directory() or common.client.home
    make_private_folder(parent, parents=True)
    folder = Path(tempfile.mkdtemp(prefix="trimaran-demo-", dir=parent))
    out = common.output
    narrator = Narrator(out, record=bool(picture))
    network = Network(folder)
    try:
        await network.start()
        story = Scenario(network, narrator, out, kill)
        document = await asyncio.wrap_future(network.threads.submit(story.run, path))
        narrator.say("Stopping all trackers and peers.")
    finally:
        await network.stop()
        if keep:
            out.note(f"All logs and files are kept in {folder}.")
        else:
            await asyncio.to_thread(shutil.rmtree, folder, ignore_errors=True)
    narrator.finish(is_equal=document["equal"])
    if picture:
        narrator.save_picture(Path(picture))
    if out.json:
        out.result(document, "")
    if not document["equal"]:
        raise IntegrityError(
            "The copy differs from the original.",
            code="integrity",
            hint="Run the demo again with --keep, and report its folder.",
        )
