"""Many small files, each handed over by itself, one after the other: what a call costs, not what a byte costs.

Trimaran shares and fetches each (a manifest, a publication that three nodes agree on, an announcement, a download);
rsync fetches each from a server that has them already.
"""

from __future__ import annotations

import time
from pathlib import Path

from benchmarks.contenders.ssh import Rsync
from benchmarks.contenders.trimaran import Trimaran


class TrimaranOneByOne(Trimaran):
    async def share_all(self) -> None:
        """Nothing is shared beforehand."""

    async def get_all(self) -> list[float]:
        work = self.work
        giver, taker = self.homes
        begun = time.monotonic()
        for path in files_of(work.source):
            name = "-".join(path.relative_to(work.source).parts)
            await self.share(giver, path, name)
            folder = work.folder / "leecher-0" / work.source.name / path.relative_to(work.source).parent
            folder.mkdir(parents=True, exist_ok=True)
            await self.get(taker, name, folder)
            (folder / name).rename(folder / path.name)
        return [time.monotonic() - begun]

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
