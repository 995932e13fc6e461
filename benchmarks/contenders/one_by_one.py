"""Many small files, each handed over by itself, one after the other: what a call costs, not what a byte costs.

Trimaran shares and fetches each (a manifest, a publication that three nodes agree on, an announcement, a download);
rsync fetches each from a server that has them already.
"""

from __future__ import annotations

import time
from pathlib import Path

from benchmarks.contenders.ssh import Rsync
from benchmarks.contenders.trimaran import GROUP, Trimaran, ignore
from peer.session.local import open_session


class TrimaranOneByOne(Trimaran):
    async def share_all(self) -> None:
        """Nothing is shared beforehand."""

    async def get_all(self) -> list[float]:
        work = self.work
        giver, taker = [await open_session(self.settings(home)) for home in self.homes]
        begun = time.monotonic()
        for path in files_of(work.source):
            name = "-".join(path.relative_to(work.source).parts)
            await giver.share(path, GROUP, name, replace=False, algorithm="sha256", on_progress=ignore)
            folder = work.folder / "leecher-0" / work.source.name / path.relative_to(work.source).parent
            folder.mkdir(parents=True, exist_ok=True)
            await taker.get(GROUP, name, folder, down_bytes_per_second=0, checksum=False, on_progress=ignore)
            (folder / name).rename(folder / path.name)
        seconds = time.monotonic() - begun
        for session in (giver, taker):
            await session.close()
        return [seconds]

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
