"""An operator's access to the cluster: its addresses, and the operator's certificate.

The commands in `commands/operating/` open it with `operator_client`. The addresses and the
certificate are in the data folder of a node. Commands that create such a folder note that folder in
`HOME/tracker-folder`, so that operators need no options on the machine where they created the cluster.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from cluster.api import certificates
from cluster.api.durable_files import write_durably
from cluster.api.types import CreateOperator, OperatorAnswer
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from cluster.node.config import load_config
from cluster.node.data_folder import DataFolder
from cluster.node.errors import ConfigError
from peer.background.tracker import FOLDER_NOTE
from peer.home.account import tracker_client
from trimaran.errors import DeniedError, usage_error
from trimaran.formatting import format_time
from trimaran.hints import command_line
from trimaran.home import has_tracker, tracker_folder

from .common_options import CommonOptions, login_name
from .output import Output

_NEW_OPERATOR = (
    f"Make a new one on a computer with a tracker: {command_line('cluster operator add', data_dir='DIR')}"
)
RENEWAL = timedelta(days=365)  # before its end, a certificate is renewed when it is used
WARNING = timedelta(days=90)


@asynccontextmanager
async def operator_client(common: CommonOptions, folder: str) -> AsyncIterator[TrackerClient]:
    """A client of the trackers with the operator's certificate from `folder`, or from the noted folder.

    A home's tracker that came by a link has no operator at first. Its owner becomes one here, as any member node's may.
    """
    data_dir = operator_folder(common, folder)
    is_of_home = not folder and data_dir == tracker_folder(common.home_folder).absolute()
    if is_of_home and has_tracker(common.home_folder) and not DataFolder(data_dir).operator.exists():
        await make_operator(common, data_dir, login_name(), None)
    common = with_cluster_of(common, data_dir)
    certificate = _certificate(common, data_dir)
    async with tracker_client(common, certificate=certificate) as client:
        if certificate is not None:
            await _renew_if_due(common, client, *certificate)
        yield client


async def make_operator(
    common: CommonOptions, node_folder: Path, name: str, output: Path | None
) -> OperatorAnswer:
    """Make an operator with the certificate of the node in `node_folder`, which must be a member of the cluster.

    The certificate and a new key are written to `output`, or else to the node's folder.
    """
    config = load_config(node_folder, environment={})
    if config.insecure:
        raise usage_error(
            "This cluster has no certificates: every program on a node's computer is an operator."
        )
    node = config.folder
    folder = output or node.operator.parent
    if output is not None and (output / node.operator.name).exists():
        raise usage_error(
            f"{output} already has an operator's certificate.", "Name a new folder with --output."
        )
    key = certificates.new_key()
    operation = CreateOperator(
        name=name, csr_pem=certificates.make_request(key, name), node_id="" if output else config.node_id
    )
    common = with_cluster_of(common, node_folder)
    async with tracker_client(common, certificate=(node.certificate, node.key)) as client:
        answer = await client.send(operation)
        trackers = client.trackers
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_durably(folder / node.operator_key.name, certificates.key_pem(key), mode=0o600)
    write_durably(folder / node.operator.name, answer.certificate_pem.encode())
    if output is not None:
        write_durably(output / node.ca.name, node.ca.read_bytes())
        write_durably(output / node.trackers.name, "\n".join(trackers).encode())
    return answer


async def _renew_if_due(common: CommonOptions, client: TrackerClient, certificate: Path, key: Path) -> None:
    """Renew the operator's certificate in its last year. Say so if that fails and the certificate ends soon."""
    present = certificates.load_certificate(certificate)
    ends, now = present.not_valid_after_utc, datetime.now(UTC)
    if ends < now:
        raise DeniedError(
            f"The operator's certificate {certificate} ended on {format_time(ends)}.",
            code="operators-only",
            hint=_NEW_OPERATOR,
        )
    if ends - now > RENEWAL:
        return
    name = certificates.identity_of(present, certificates.OPERATOR_URI) or "operator"
    try:
        request = certificates.make_request(certificates.load_key(key), name)
        answer = await client.create_operator(name, request)
        write_durably(certificate, answer.certificate_pem.encode())
    except (TrackerError, OSError) as error:
        if ends - now < WARNING:
            Output.of(common).note(
                f"The operator's certificate ends on {format_time(ends)}, and could not be renewed: {error}"
            )


def given_flags(**options: Any) -> dict[str, Any]:
    """The options of a node that have a value. The others come from the environment, the node's file, and the defaults."""
    return {name: value for name, value in options.items() if value}


def given_or_own_node_folder(common: CommonOptions, data_dir: str) -> Path:
    """The data folder of a node: `data_dir`, or that of the home's tracker."""
    if not data_dir and not has_tracker(common.home_folder):
        raise usage_error("This home has no tracker.", "Name the node's data folder with --data-dir.")
    return Path(data_dir or tracker_folder(common.home_folder)).expanduser().absolute()


def operator_folder(common: CommonOptions, folder: str) -> Path:
    """The folder with the operator's certificate: `folder`, or the noted one."""
    data_dir = Path(folder).expanduser() if folder else noted_folder(common)
    if data_dir is None:
        raise usage_error(
            "No operator's certificate is known.",
            "Type this on a computer with a tracker. "
            "If you have an operator's folder here, name it with --operator DIR (or TRIMARAN_OPERATOR).",
        )
    return data_dir


def with_noted_cluster(common: CommonOptions) -> CommonOptions:
    """The options with the trackers of the noted folder, unless the options name trackers."""
    data_dir = noted_folder(common)
    return common if data_dir is None else with_cluster_of(common, data_dir)


def noted_folder(common: CommonOptions) -> Path | None:
    try:
        return Path((common.home_folder / FOLDER_NOTE).read_text(encoding="utf-8").strip())
    except OSError:
        return None


def with_cluster_of(common: CommonOptions, data_dir: Path) -> CommonOptions:
    """The options with trackers and CA from the node's or operator's folder `data_dir`, unless they name trackers."""
    if common.tracker_urls:
        return common
    for folder in (data_dir, data_dir / "n1"):  # `tracker local` has a folder for each node
        if not (folder / "node.toml").exists():
            continue
        try:
            config = load_config(folder, environment={})
        except ConfigError as error:
            raise usage_error(f"{folder} is not a node's data folder: {error}.") from error
        ca = "" if config.insecure else str(config.folder.ca)
        noted = config.folder.trackers
        others = noted.read_text(encoding="utf-8").split() if noted.exists() else []
        urls = ",".join(dict.fromkeys([config.http, *others]))
        return replace(common, trackers=urls, ca=common.ca or ca, insecure=config.insecure)
    own = DataFolder(data_dir)  # of an operator without a node
    if own.trackers.exists():
        urls = ",".join(own.trackers.read_text(encoding="utf-8").split())
        return replace(common, trackers=urls, ca=common.ca or str(own.ca))
    return common


def _certificate(common: CommonOptions, data_dir: Path) -> tuple[Path, Path] | None:
    """The operator's certificate and key. None if the cluster runs without certificates."""
    for folder in (data_dir, data_dir / "operator"):
        certificate, key = folder / "operator.pem", folder / "operator.key"
        if certificate.exists() and key.exists():
            return certificate, key
    if common.insecure:
        return None
    raise DeniedError(
        f"There is no operator's certificate in {data_dir}.", code="operators-only", hint=_NEW_OPERATOR
    )
