"""Connects to the cluster as an operator, with a client certificate that is renewed automatically.

The certificate and the trackers' addresses are in a node's data directory. Commands that create such a directory
remember its path in `HOME/tracker-folder`, so that an operator needs no options on the machine where the cluster was
created.

An empty `folder` argument selects the remembered directory. An explicit directory may be a node's, the root of
`tracker local`, or the output of `cluster operator add`.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from cluster.api import certificates
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from cluster.node.config import load_config
from cluster.node.data_folder import DataFolder
from cluster.node.errors import ConfigError
from peer.embedded_tracker.operator import issue_operator_certificate
from peer.errors import OUTAGE_CODES, translate_tracker_error
from peer.home.account import tracker_client
from peer.rpc.admin.health import check_trackers, with_diagnosis
from trimaran.errors import DeniedError, usage_error
from trimaran.formatting import format_time
from trimaran.hints import command_line
from trimaran.home import has_tracker, recorded_data_folder, tracker_folder
from trimaran.system.durable_files import write_durably
from trimaran.system.other_users import require_access

from .common_options import CommonOptions, login_name

_NEW_OPERATOR = (
    f"Issue a new one on a device with a tracker: {command_line('cluster operator add', data_dir='DIR')}"
)
RENEWAL = timedelta(days=365)  # A certificate is renewed on use if it expires within this period.
WARNING = timedelta(days=90)  # A failed renewal is reported only within this period before expiry.


@asynccontextmanager
async def operator_client(
    common: CommonOptions, folder: str, *, pins_own_node: bool = False
) -> AsyncIterator[TrackerClient]:
    """Yield a tracker client that uses the operator's certificate in `folder`, or in the remembered directory.

    A home's tracker that joined by invite has no operator certificate at first, so one is issued here. With `pins_own_node`,
    if the directory is a node's, the client connects only to that node, which a thief of the CA's key cannot impersonate.
    """
    data_dir = operator_folder(common, folder)
    is_of_home = not folder and data_dir == tracker_folder(common.home_folder).absolute()
    if is_of_home and has_tracker(common.home_folder) and not DataFolder(data_dir).operator.exists():
        await issue_operator_certificate(with_cluster_of(common, data_dir), data_dir, login_name(), None)
    common = with_cluster_of(common, data_dir)
    certificate = _certificate(data_dir)
    async with tracker_client(common, certificate=certificate) as client:
        node_certificate = DataFolder(data_dir).certificate
        if pins_own_node and node_certificate.exists():
            own_key = certificates.load_certificate(node_certificate).public_key()
            await client.pin([certificates.key_fingerprint(own_key)])
        await _renew_if_due(common, client, *certificate)
        try:
            yield client
        except TrackerError as error:
            if error.code not in OUTAGE_CODES:
                raise
            health = await check_trackers(client, common, is_operator=True)
            raise with_diagnosis(translate_tracker_error(error), health.outage) from error


async def _renew_if_due(common: CommonOptions, client: TrackerClient, certificate: Path, key: Path) -> None:
    """Renew the certificate in its last year, and warn if that fails close to expiry.

    Raises DeniedError if it has expired.
    """
    current = certificates.load_certificate(certificate)
    expires_at, now = current.not_valid_after_utc, datetime.now(UTC)
    if expires_at < now:
        raise DeniedError(
            f"The operator's certificate {certificate} expired on {format_time(expires_at)}.",
            code="operators-only",
            hint=_NEW_OPERATOR,
        )
    if expires_at - now > RENEWAL:
        return
    name = certificates.identity_in_certificate(current, certificates.OPERATOR_URI) or "operator"
    try:
        request = certificates.make_csr(certificates.load_key(key), name)
        response = await client.create_operator(name, request)
        write_durably(certificate, response.certificate_pem.encode())
    except (TrackerError, OSError) as error:
        if expires_at - now < WARNING:
            common.output.note(
                f"The operator's certificate expires on {format_time(expires_at)}, and could not be renewed: {error}"
            )


def given_flags(**options: Any) -> dict[str, Any]:
    """Return the node options that have a value. The others come from the environment, `node.toml` or the defaults."""
    return {name: value for name, value in options.items() if value}


def operator_folder(common: CommonOptions, folder: str) -> Path:
    """Return `folder`, or else the remembered directory. Raises UsageError if there is neither."""
    data_dir = Path(folder).expanduser() if folder else recorded_data_folder(common.home_folder)
    if data_dir is None:
        raise usage_error(
            "No operator's certificate is known.",
            "Run this on a device with a tracker. "
            "If you have an operator's folder here, name it with --operator DIR (or TRIMARAN_OPERATOR).",
        )
    return data_dir


def with_remembered_cluster(common: CommonOptions) -> CommonOptions:
    """Return the options with the trackers of the remembered directory, unless they already name trackers."""
    data_dir = recorded_data_folder(common.home_folder)
    return common if data_dir is None else with_cluster_of(common, data_dir)


def remembered_node_certificate(common: CommonOptions) -> tuple[Path, Path] | None:
    """Return the certificate and the key of the node in the remembered directory, if this user can read them."""
    data_dir = recorded_data_folder(common.home_folder)
    folders = map(DataFolder, (data_dir, data_dir / "n1") if data_dir else ())
    return next(((node.certificate, node.key) for node in folders if os.access(node.key, os.R_OK)), None)


def with_cluster_of(common: CommonOptions, data_dir: Path) -> CommonOptions:
    """Return the options with the trackers and CA from a node's or operator's directory, unless they name trackers.

    Trackers from the home's own settings count as named, so `data_dir` never replaces a configured cluster.
    The options are also returned unchanged if the directory has neither a node nor a list of trackers.
    """
    if common.tracker_urls:
        return common
    for folder in (data_dir, data_dir / "n1"):  # `tracker local` creates a subdirectory for each node.
        require_access(data_dir, [folder])
        if not (folder / "node.toml").exists():
            continue
        try:
            config = load_config(folder)
        except ConfigError as error:
            raise usage_error(f"{folder} is not a node's data folder: {error}.") from error
        # The other members let a command work while this node is down.
        options = replace(common, ca=common.ca or str(config.folder.ca))
        return options.with_trackers(config.http, *config.folder.member_urls())
    own = DataFolder(data_dir)  # An operator's directory without a node lists the trackers in a file.
    if own.trackers.exists():
        urls = ",".join(own.member_urls())
        return replace(common, trackers=urls, ca=common.ca or str(own.ca))
    return common


def _certificate(data_dir: Path) -> tuple[Path, Path]:
    """Return the paths of the operator's certificate and key. Raises DeniedError if there is none."""
    # The output of `cluster operator add` has the files at its top, and a data directory in a subdirectory.
    for folder in (data_dir, data_dir / "operator"):
        certificate, key = folder / "operator.pem", folder / "operator.key"
        require_access(data_dir, (folder, key))
        if certificate.exists() and key.exists():
            return certificate, key
    raise DeniedError(
        f"There is no operator's certificate in {data_dir}.", code="operators-only", hint=_NEW_OPERATOR
    )
