"""Operator certificates that a tracker node authorizes, and the operator client of a home with a tracker.

Any member node can have one issued, so the user of a device that runs a tracker is an operator.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

from cluster.api import certificates
from cluster.api.types import CreateOperator, OperatorResponse
from cluster.client.client import TrackerClient
from cluster.node.config import load_config
from cluster.node.data_folder import DataFolder
from peer.embedded_tracker.node import tracker_loopback_url
from peer.errors import translated_errors
from peer.home.account import signed_in_user, tracker_client
from trimaran.errors import DeniedError, usage_error
from trimaran.home import has_tracker, recorded_data_folder, tracker_folder
from trimaran.key_directories import make_key_directory
from trimaran.settings import HomeOptions
from trimaran.system.durable_files import write_durably


def require_operator(home: Path) -> Path:
    """Return the data folder of the home's tracker, or of the server node that this home created.

    Raises `DeniedError` if there is neither.
    """
    if has_tracker(home):
        return tracker_folder(home)
    if (recorded := recorded_data_folder(home)) is not None:
        for folder in (recorded, recorded / "n1"):  # `tracker local` creates a subdirectory for each node.
            if DataFolder(folder).certificate.exists():
                return folder
    raise DeniedError(
        "Only an operator can do this, and this device runs no tracker. Nothing was changed.",
        code="operators-only",
        hint="Do it on a device that runs a tracker. On a server, do it as the user who created the node.",
    )


@asynccontextmanager
async def home_operator(options: HomeOptions) -> AsyncIterator[TrackerClient]:
    """Yield a client with the operator certificate of the home's tracker, which is issued on first use.

    The client is pinned to the home's own node, because the thief of another one has the CA's key, and can impersonate
    any node. Tracker errors in the block become `TrimaranError`.
    """
    home = options.home_folder
    config = load_config(require_operator(home))
    node, url = config.folder, tracker_loopback_url(config) if has_tracker(home) else config.http
    # A home that belongs to another cluster keeps its CA, so that it cannot act on this one by mistake.
    options = replace(options, trackers=url, ca=(options.ca_file or node.ca).as_posix())
    with translated_errors():
        if not node.operator.exists():
            await issue_operator_certificate(options, node.path, signed_in_user(home) or config.node_id, None)
        async with tracker_client(options, certificate=(node.operator, node.operator_key)) as client:
            own_key = certificates.load_certificate(node.certificate).public_key()
            await client.pin([certificates.key_fingerprint(own_key)])
            yield client


async def issue_operator_certificate(
    options: HomeOptions, node_folder: Path, name: str, output: Path | None
) -> OperatorResponse:
    """Issue an operator certificate, authorized by the member node in `node_folder`.

    The certificate and a new key are written to `output`, or else to the node's directory.
    """
    config = load_config(node_folder)
    node = config.folder
    folder = output or node.operator.parent
    if output is not None and (output / node.operator.name).exists():
        raise usage_error(
            f"{output} already has an operator's certificate.", "Name a new folder with --output."
        )
    make_key_directory(folder)
    key = certificates.new_key()
    # `node_id` names the node that stores the key, so that removing the node revokes the operator.
    operation = CreateOperator(
        name=name, csr_pem=certificates.make_csr(key, name), node_id="" if output else config.node_id
    )
    async with tracker_client(options, certificate=(node.certificate, node.key)) as client:
        response = await client.send(operation)
        trackers = client.trackers
    write_durably(folder / node.operator_key.name, certificates.key_pem(key), mode=0o600)
    write_durably(folder / node.operator.name, response.certificate_pem.encode())
    if output is not None:
        write_durably(output / node.ca.name, node.ca.read_bytes())
        write_durably(output / node.trackers.name, "\n".join(trackers).encode())
    return response
