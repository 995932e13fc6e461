"""`trimaran cluster snapshot`: saving the state of a running cluster, and checking a saved one."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

from cyclopts import App, Parameter

from cluster.client.errors import TrackerError
from cluster.node.data_folder import DataFolder
from cluster.node.recovery.saved_snapshots import SUFFIX, find_snapshot, remove_older, save_snapshot
from cluster.node.recovery.saved_state import read_snapshot
from state_machine.timestamps import rfc3339
from trimaran.errors import usage_error
from trimaran.formatting import format_time
from trimaran_cli.commands.arguments import OperatorFolder
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.operator_access import operator_client, operator_folder, with_cluster_of
from trimaran_cli.output import Output

from .states import print_state, snapshot_document

app = App(name="snapshot", help="Save the state of the cluster in a file, and check such a file.")

PASSPHRASE = "TRIMARAN_SNAPSHOT_PASSPHRASE"  # noqa: S105 - the name of a variable


@app.command
async def save(
    file: Annotated[
        str, Parameter(help="The new file, or a folder (FOLDER/), in which it gets its time as its name.")
    ],
    /,
    *,
    with_keys: Annotated[
        bool, Parameter(help=f"Add the CA's key, encrypted with the passphrase in {PASSPHRASE}.")
    ] = False,
    keep: Annotated[
        int, Parameter(metavar="COUNT", help="Then remove all but the newest snapshots of the cluster there.")
    ] = 0,
    operator: OperatorFolder = "",
    common: CommonOptions = DEFAULTS,
) -> None:
    """Save the state of the cluster, with all changes that are confirmed by now. The cluster goes on meanwhile.

    A new cluster can begin with the file: `trimaran tracker restore FILE`. It holds everything but the shared files and the
    nodes' keys. The file appears only when it is complete.
    """
    folder = operator_folder(common, operator)
    ca_key = DataFolder(folder).ca_key if with_keys else None
    passphrase = os.environ.get(PASSPHRASE, "")
    if ca_key is not None and not passphrase:
        raise usage_error(
            f"There is no passphrase in {PASSPHRASE}.", "Set it, and keep it where the snapshot is not."
        )
    if ca_key is not None and not ca_key.exists():
        raise usage_error(f"There is no CA's key in {folder}.", "Run this where a node's data folder is.")
    ca = with_cluster_of(common, folder).ca_file
    target = Path(file).expanduser()
    if not target.exists() and (file.endswith("/") or (keep > 0 and target.suffix != SUFFIX)):
        target.mkdir(mode=0o700, parents=True)
    async with operator_client(common, operator) as client:
        path, about = await save_snapshot(client, target, ca=ca, ca_key=ca_key, passphrase=passphrase)
        about, state = read_snapshot(path)  # it counts, and older ones are removed, only if it can be loaded
        try:
            await client.confirm_snapshot()
        except TrackerError as error:
            Output.of(common).note(f"The cluster has not noted this snapshot: {error.message}")
    removed = remove_older(path, about.cluster_id, keep) if keep > 0 else []
    out = Output.of(common)
    out.answer(
        snapshot_document(path, about, state) | {"removed": [str(each) for each in removed]},
        f"Revision {about.revision} is saved in {path}.",
    )
    if about.ca_pem and not with_keys:
        out.note(
            "A restore also needs the CA's key. Keep a copy of a node's ca/ca.key, or save with --with-keys."
        )


@app.command
def info(
    file: Annotated[str, Parameter(help="A saved snapshot, or a folder: its newest one.")],
    /,
    *,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Check a whole snapshot, and show when it was saved and what it holds."""
    path = find_snapshot(Path(file).expanduser())
    about, state = read_snapshot(path)
    out = Output.of(common)

    def print_info() -> None:
        out.lines(
            f"File:     {path}",
            f"Saved:    {format_time(rfc3339(about.created_at_ms))} by node {about.node}, version {about.version}",
        )
        print_state(out, state)
        out.lines(f"CA's key: {'included, encrypted' if about.sealed_ca_key else 'not included'}")

    out.answer(snapshot_document(path, about, state), print_info)
