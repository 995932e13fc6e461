"""Contenders that transfer many small files one at a time, to measure per-file overhead instead of throughput.

Trimaran shares and downloads each file, which takes a manifest, a Raft commit, an announcement and a download.
rsync only fetches each file from a server that already has it.
"""

from __future__ import annotations

import time
from pathlib import Path

from benchmarks.contenders.ssh import Rsync
from benchmarks.contenders.trimaran import Trimaran


class TrimaranOneByOne(Trimaran):
    async def share_all(self) -> None:
        """Do nothing, because sharing is part of the timed run."""

    async def get_all(self) -> list[float]:
        work = self.work
        publisher, downloader = self.homes
        started_at = time.monotonic()
        for path in files_of(work.source):
            name = "-".join(path.relative_to(work.source).parts)
            await self.share(publisher, path, name)
            folder = work.folder / "leecher-0" / work.source.name / path.relative_to(work.source).parent
            folder.mkdir(parents=True, exist_ok=True)
            await self.get(downloader, name, folder)
            (folder / name).rename(folder / path.name)
        return [time.monotonic() - started_at]

    def targets(self) -> list[Path]:
        return [self.work.folder / "leecher-0" / self.work.source.name]


class RsyncOneByOne(Rsync):
    def script(self) -> str:
        source, (target,) = self.work.source, self.targets()
        folders = {path: target / path.parent.relative_to(source) for path in files_of(source)}
        return "".join(
            f'mkdir -p "{folder}"; {self.copy(path, folder)}\n' for path, folder in folders.items()
        )


def files_of(folder: Path) -> list[Path]:
    return sorted(path for path in folder.rglob("*") if path.is_file())
