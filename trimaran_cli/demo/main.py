"""Sets up the demo's temporary directory, runs the scenario, and cleans up afterwards."""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from pathlib import Path

from trimaran.errors import Exit, IntegrityError
from trimaran.home import expand_path
from trimaran_cli.common_options import CommonOptions

from .narrator import Narrator
from .network import Network
from .scenario import Scenario


async def run_demo(*, file: str, keep: bool, kill: bool, picture: str, common: CommonOptions) -> int:
    """Run the demo and stop everything that it started. Returns the exit code."""
    folder = Path(tempfile.mkdtemp(prefix="trimaran-demo-"))
    out = common.output
    narrator = Narrator(out, record=bool(picture))
    network = Network(folder)
    try:
        story = Scenario(network, narrator, out, kill)
        document = await story.run(expand_path(file) if file else None)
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
    return Exit.DONE
