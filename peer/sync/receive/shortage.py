"""Chooses what an automatic update leaves out for lack of space. The functions block.

A plan that would leave little free space keeps to the files that the device has, and asks about the new ones. If even
that does not fit on the disk or into the quota, the largest files wait too.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from itertools import chain

from peer.download.errors import ShortageError
from peer.download.space import NO_SPACE, DiskSpace
from peer.home.records import PathIssue
from peer.paths import covering_path, parent_of, with_ancestors
from peer.storage.plan import Plan, Policy
from peer.storage.rows import disk_bytes
from peer.storage.staging import allocated_bytes
from peer.sync.receive.job import UpdateJob, Work


def paths_to_ask_about(
    job: UpdateJob, plan: Plan, space: DiskSpace, claimed_bytes: int
) -> dict[str, PathIssue]:
    """Return the new files and directories that must wait. `claimed_bytes` is what other downloads are about to take.

    Raises `ShortageError` if that is all of a share that has yet to arrive.
    """
    copy, needs, room = job.copy, _needs(job, plan), space.room(job.copy.storage_root)
    # Small arrivals need no question. What was asked about stays so, or each retry would take another slice.
    asked = {path for path, issue in (copy.issues | job.left_out).items() if issue.code == "no-space"}

    def beyond_allowance(sizes: Mapping[str, int]) -> dict[str, int]:
        allowed_bytes, beyond = room.negligible_bytes - (claimed_bytes if copy.base is None else 0), {}
        for path, size_bytes in sorted(sizes.items(), key=lambda item: item[::-1]):
            if size_bytes <= 0 or (size_bytes <= allowed_bytes and not covering_path(path, asked)):
                allowed_bytes -= max(0, size_bytes)
            else:
                beyond[path] = size_bytes
        return beyond

    growth = {
        step.path: step.new.size_bytes - step.old.signature.size_bytes
        for step in plan.puts
        if step.new and step.old and not step.old.is_folder
    }
    taken = {step.path for step in plan.puts if step.source} | (growth.keys() - beyond_allowance(growth))
    kept = {path for path in needs if covering_path(path, copy.kept_paths)}
    if kept and claimed_bytes + sum(map(needs.__getitem__, kept | taken)) <= space.consented_bytes(
        copy.storage_root
    ):
        taken |= kept
    # A share of a group folder is asked about as a whole, unless a part of it is here.
    is_whole = copy.base is None and job.folder is not None and job.folder.is_group_folder
    opened = with_ancestors(chain(taken, () if is_whole or job.version.kind == "file" else [copy.top]))
    sizes = _by_new_directory(plan, {path: needs[path] for path in needs.keys() - taken}, set(opened))
    if claimed_bytes + needs.total() <= room.unasked_bytes:
        return {}
    waiting = {path: PathIssue("no-space", NO_SPACE, size) for path, size in beyond_allowance(sizes).items()}
    if copy.top in waiting:
        raise ShortageError(NO_SPACE, "no-space", sizes[copy.top])
    return waiting


def _by_new_directory(plan: Plan, needs: Mapping[str, int], opened: set[str]) -> Counter[str]:
    """Sum up files by the outermost directory that the plan creates for them, other than the `opened` ones."""
    created = {step.path for step in plan.puts if step.new and step.new.is_folder} - opened
    outermost = {path for path in created if parent_of(path) not in created}
    sizes = Counter[str]()
    for path, size_bytes in needs.items():
        sizes[covering_path(path, outermost) or path] += size_bytes
    return sizes


def files_to_leave_out(job: UpdateJob, work: Work, error: ShortageError) -> dict[str, PathIssue]:
    """Choose the fewest files without which a plan fits. Raises `error` if that does not help, or in a mirror."""
    needs, lacking_bytes, issues = _needs(job, work.plan), error.lacking_bytes, {}
    for path, needed_bytes in needs.most_common():
        if lacking_bytes > 0:
            issues[path] = PathIssue(error.code, error.message, needed_bytes)
            lacking_bytes -= needed_bytes
    is_nothing_left = len(issues) == len(needs) and (job.copy.base is None or job.version.kind == "file")
    if not issues or is_nothing_left or work.checked_by is not None or job.policy is Policy.MIRROR:
        raise error
    return issues


def _needs(job: UpdateJob, plan: Plan) -> Counter[str]:
    """Return the space that each new file needs. One whose download has begun has its space already."""
    staging = job.copy.staging_path if job.copy.staging else None
    return Counter(
        {
            path: max(
                0, disk_bytes(item.size_bytes) - (allocated_bytes(staging, item.content) if staging else 0)
            )
            for path, item in plan.new_files.items()
        }
    )
