"""A tracker node's configuration: loading, validation and rendering to `node.toml`.

In order of precedence, a setting comes from a flag, an environment variable (`TRIMARAN_HTTP` for `http`),
`node.toml` in the data folder, or its default.

docs/reference/tracker-settings.md lists the settings and their sources.

The setting `peers` refers to other Raft nodes, not to file-sharing peers.
"""

from __future__ import annotations

import re
import socket
import tomllib
import typing
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import msgspec
import tomlkit

from cluster.consensus import NodeInfo
from cluster.node.data_folder import DATA_FORMAT, DataFolder
from cluster.node.errors import ConfigError
from cluster.raft.settings import RaftSettings
from cluster.service.settings import ServiceSettings
from trimaran.network.addresses import join_host_port
from trimaran.system.other_users import require_access
from trimaran.text_files import NotTextError, read_text_file

PREFIX = "TRIMARAN_"
LOG_LEVELS = ("debug", "info", "warning", "error")
_HOST = re.compile(r"[0-9A-Za-z_.:-]{1,253}")
_NODE_ID = re.compile(r"[a-z0-9][a-z0-9-]{0,62}")
# The top-level keys that `node.toml` may contain. A new setting also needs a field in `NodeConfig`, parsing
# in `_build_config`, and a line in `render_node_toml`.
_REQUIRED = ("node_id", "http", "raft")
_DEFAULTS = {
    "log_level": "info",
    "http_listen": "",  # An empty listen address is derived from the advertised one by `default_listen`.
    "raft_listen": "",
    "name": "",  # A comma-separated list, which becomes `NodeConfig.names`.
    "peers": "",
}
# How long a restarted embedded tracker waits to detect a running clone of itself: the other process displaces its
# connections after three round trips, which may take 800 ms each, and after a lost packet.
HOME_COPY_CHECK_SECONDS = 6.0
_TABLES = {"service": ServiceSettings, "raft_settings": RaftSettings}
# Fields of the settings tables that the node fills in itself, and that operators cannot override.
_SET_BY_NODE = frozenset(
    {"cluster_id", "data_dir", "version", "node", "founders", "may_create", "peers", "has_home_timers"}
)


@dataclass(frozen=True, slots=True)
class HostPort:
    host: str
    port: int

    def __str__(self) -> str:
        return join_host_port(self.host, self.port)


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """A node's validated configuration, with defaults filled in."""

    data_dir: Path
    node_id: str
    http: str  # The advertised URL of the HTTP API.
    raft: HostPort  # The advertised Raft address.
    http_listen: HostPort
    raft_listen: HostPort
    log_level: str = "info"
    names: tuple[str, ...] = ()  # Extra host names for the certificate, such as a load balancer's.
    peers: tuple[tuple[str, str], ...] = ()  # Address overrides for other nodes, as (id, HOST:PORT).
    service: Mapping[str, Any] = field(default_factory=dict)  # Overrides of `ServiceSettings`.
    raft_settings: Mapping[str, Any] = field(default_factory=dict)

    @property
    def folder(self) -> DataFolder:
        return DataFolder(self.data_dir)

    def node_info(self, key_fingerprint: str) -> NodeInfo:
        return NodeInfo(self.node_id, str(self.raft), self.http, key_fingerprint)

    @property
    def http_hosts(self) -> list[str]:
        """The hosts that this node's certificate must name."""
        return list(dict.fromkeys([*certificate_hosts(self.http, str(self.raft)), *self.names]))


def load_config(
    data_dir: Path | None,
    *,
    flags: Mapping[str, Any] | None = None,
    environment: Mapping[str, str] | None = None,
) -> NodeConfig:
    """Load the configuration of an existing data folder. Flags that are None are ignored.

    Variables apply only if they are passed in `environment`. Raises `ConfigError`, and `UsageError` for the format or owner.
    """
    environment = environment or {}
    path = data_dir or environment.get(PREFIX + "DATA_DIR")
    if not path:
        raise ConfigError(
            "the node's data folder is not set: use --data-dir or TRIMARAN_DATA_DIR", field="data_dir"
        )
    folder = DataFolder(Path(path).expanduser().absolute())
    require_access(folder.path, (folder.path, folder.settings))
    DATA_FORMAT.check(folder.path)
    return _build_config(
        folder, _Sources(flags or {}, environment, _read_toml(folder.settings), folder.settings)
    )


def parse_config(
    data_dir: Path, *, flags: Mapping[str, Any], environment: Mapping[str, str] | None = None
) -> NodeConfig:
    """Build the configuration for a new data folder, without reading `node.toml`. Raises `ConfigError`."""
    folder = DataFolder(data_dir.expanduser().absolute())
    return _build_config(folder, _Sources(flags, environment or {}, {}, folder.settings))


def render_node_toml(config: NodeConfig) -> str:
    """Return the text of `node.toml` for these settings. `peers` is not written."""
    settings: dict[str, object] = {
        "node_id": config.node_id,
        "http": config.http,
        "raft": str(config.raft),
        "log_level": config.log_level,
    }
    if config.http_listen != default_listen(http_address(config.http)):
        settings["http_listen"] = str(config.http_listen)
    if config.raft_listen != default_listen(config.raft):
        settings["raft_listen"] = str(config.raft_listen)
    if config.names:
        settings["name"] = ",".join(config.names)
    tables = {"service": config.service, "raft_settings": config.raft_settings}
    settings |= {name: table for name, table in tables.items() if table}
    heading = "# Written by `trimaran tracker init`. Flags and TRIMARAN_* variables override this file."
    return f"{heading}\n{tomlkit.dumps(settings)}"


def changeable_settings(kind: type) -> dict[str, Any]:
    """Return the name and type of each `ServiceSettings` or `RaftSettings` field that an operator may
    override.
    """
    return {name: hint for name, hint in typing.get_type_hints(kind).items() if name not in _SET_BY_NODE}


def service_settings(config: NodeConfig, cluster_id: str) -> ServiceSettings:
    """Build the settings of the tracker's service layer. Raises ValueError for an invalid override."""
    return ServiceSettings(cluster_id=cluster_id, data_dir=config.data_dir, **config.service)


def raft_settings(
    config: NodeConfig, cluster_id: str, node: NodeInfo, members: tuple[NodeInfo, ...], *, may_create: bool
) -> RaftSettings:
    """Build the Raft settings. `may_create` allows a new log, and is true only on the node's first start.

    `node` is this node's own entry. `members` are the initial members from `cluster.json`, not the current
    ones.
    """
    # An embedded tracker that has run before may have been copied along with its home.
    is_embedded = config.folder.owner.exists()
    may_be_clone = is_embedded and not may_create
    tuning: dict[str, Any] = {"copy_check_seconds": HOME_COPY_CHECK_SECONDS} if may_be_clone else {}
    return RaftSettings(
        node=node,
        cluster_id=cluster_id,
        founders=members,
        may_create=may_create,
        peers=config.peers,
        **{**tuning, **config.raft_settings},
    )


class _Setting(NamedTuple):
    value: Any
    source: str  # Where the value came from, for error messages.


class _Sources:
    """Looks up settings in order of precedence: flags, environment, file, defaults."""

    def __init__(
        self, flags: Mapping[str, Any], environment: Mapping[str, str], table: Mapping[str, Any], file: Path
    ) -> None:
        self._flags = {name: value for name, value in flags.items() if value is not None}
        self._environment = environment
        self._table = table
        self._file = file

    def get(self, name: str) -> _Setting:
        """Return a top-level setting. Raises `ConfigError` when it is not set and has no default."""
        flag, variable = f"--{name.replace('_', '-')}", PREFIX + name.upper()
        if name in self._flags:
            return _Setting(self._flags[name], flag)
        if variable in self._environment:
            return _Setting(self._environment[variable], variable)
        if name in self._table:
            return _Setting(self._table[name], f"{name} in {self._file}")
        if name in _DEFAULTS:
            return _Setting(_DEFAULTS[name], "the default")
        raise ConfigError(f"{name} is not set: {flag}, {variable}, or {name} in {self._file}", field=name)

    def get_table(self, name: str) -> dict[str, Any]:
        """Return the overrides for one of `_TABLES`, converted to the types of their fields."""
        table = self._table.get(name, {})
        if not isinstance(table, dict):
            raise ConfigError(f"[{name}] in {self._file} must be a table", field=name)
        prefix = f"{PREFIX}{name.upper()}_"
        overrides = {
            key: _Setting(value, f"{key} in [{name}] of {self._file}") for key, value in table.items()
        }
        overrides |= {
            variable.removeprefix(prefix).lower(): _Setting(value, variable)
            for variable, value in self._environment.items()
            if variable.startswith(prefix)
        }
        overrides |= {
            key: _Setting(value, f"{name}.{key}") for key, value in self._flags.get(name, {}).items()
        }
        return dict(_convert(overrides, changeable_settings(_TABLES[name])))


def _convert(overrides: Mapping[str, _Setting], types: Mapping[str, Any]) -> Iterable[tuple[str, Any]]:
    for key, (value, source) in overrides.items():
        if key not in types:
            raise ConfigError(
                f"{source}: there is no such setting; see docs/reference/tracker-settings.md", field=key
            )
        try:
            # Environment variables are always strings, so a string may be coerced to a number or a boolean.
            yield key, msgspec.convert(value, types[key], strict=not isinstance(value, str))
        except msgspec.ValidationError as error:
            raise ConfigError(f"{source}: {error}", field=key) from error


def _read_toml(path: Path) -> dict[str, Any]:
    try:
        table = tomllib.loads(read_text_file(path))
    except FileNotFoundError:
        return {}
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from error
    except (tomllib.TOMLDecodeError, NotTextError) as error:
        raise ConfigError(f"{path} is not TOML: {error}") from error
    for key in table:
        if key not in (*_REQUIRED, *_DEFAULTS, *_TABLES):
            raise ConfigError(f"{path} contains the unknown setting {key!r}", field=key)
    return table


def _build_config(folder: DataFolder, sources: _Sources) -> NodeConfig:
    node_id, source = sources.get("node_id")
    if not isinstance(node_id, str) or not _NODE_ID.fullmatch(node_id):
        raise ConfigError(
            f"{source}: {node_id!r} is not a valid node id (a-z, 0-9 and -, at most 63, not starting with -)",
            field="node_id",
        )
    value, source = sources.get("http")
    http = http_url(value, source=source)
    value, source = sources.get("raft")
    raft = host_port(value, field="raft", source=source)
    value, source = sources.get("http_listen")
    http_listen = (
        host_port(value, field="http_listen", source=source) if value else default_listen(http_address(http))
    )
    value, source = sources.get("raft_listen")
    raft_listen = host_port(value, field="raft_listen", source=source) if value else default_listen(raft)
    log_level, source = sources.get("log_level")
    if log_level not in LOG_LEVELS:
        raise ConfigError(f"{source}: {log_level!r} is not one of {', '.join(LOG_LEVELS)}", field="log_level")
    value, source = sources.get("name")
    names = tuple(name.strip() for name in str(value).split(",") if name.strip())
    if any(not _HOST.fullmatch(name) for name in names):
        raise ConfigError(
            f"{source}: {value!r} is not a list of host names, like trackers.example", field="name"
        )
    value, source = sources.get("peers")
    config = NodeConfig(
        data_dir=folder.path,
        node_id=node_id,
        http=http,
        raft=raft,
        http_listen=http_listen,
        raft_listen=raft_listen,
        log_level=log_level,
        names=names,
        peers=_parse_peers(str(value), source),
        service=sources.get_table("service"),
        raft_settings=sources.get_table("raft_settings"),
    )
    node = config.node_info(key_fingerprint="")
    try:  # The settings classes validate their fields on construction. The cluster id is a placeholder.
        service_settings(config, cluster_id="check")
        raft_settings(config, cluster_id="check", node=node, members=(node,), may_create=False)
    except ValueError as error:
        raise ConfigError(str(error), field="service") from error
    return config


def _parse_peers(text: str, source: str) -> tuple[tuple[str, str], ...]:
    peers = []
    for part in filter(None, text.split(",")):
        node_id, separator, address = part.strip().partition("=")
        if not separator or not _NODE_ID.fullmatch(node_id):
            raise ConfigError(f"{source}: {part!r} is not NODE=HOST:PORT, like n1=host1:7100", field="peers")
        peers.append((node_id, str(host_port(address, field="peers", source=source))))
    return tuple(peers)


def host_port(value: Any, *, field: str, source: str) -> HostPort:
    """Parse `HOST:PORT`. Raises `ConfigError`, which names `field` and `source`."""
    text = str(value)
    host, separator, port = text.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if not separator or not host or not port.isascii() or not port.isdigit() or not 0 < int(port) < 65_536:
        raise ConfigError(f"{source}: {text!r} is not HOST:PORT, like tracker1.example:7100", field=field)
    return HostPort(host, int(port))


def http_url(value: Any, *, source: str) -> str:
    """Return the URL of a node's HTTP API, given `HOST:PORT` or a URL. Raises `ConfigError`."""
    text = str(value)
    parts = urlsplit(text if "://" in text else f"https://{text}")
    try:
        is_valid = bool(parts.hostname) and bool(parts.port) and parts.path in ("", "/") and not parts.query
    except ValueError:
        is_valid = False
    if not is_valid or parts.scheme != "https":
        raise ConfigError(
            f"{source}: {text!r} is not HOST:PORT or a URL like https://tracker1:7000", field="http"
        )
    return f"https://{parts.netloc}"


def http_address(url: str) -> HostPort:
    """Return the host and port of a URL. A missing host is "" and a missing port is 0."""
    parts = urlsplit(url)
    return HostPort(parts.hostname or "", parts.port or 0)


def default_listen(advertised: HostPort) -> HostPort:
    """Return the default listen address for an advertised one: the same IP, or all interfaces for a host
    name.
    """
    host = advertised.host
    if host == "localhost":
        host = "127.0.0.1"
    elif not re.fullmatch(r"[0-9.]+|[0-9a-fA-F:.]*:[0-9a-fA-F:.]*", host):  # Neither IPv4 nor IPv6.
        # A host name may resolve to any interface, and TLS controls access. "::" also accepts IPv4.
        host = "::" if socket.has_dualstack_ipv6() else "0.0.0.0"  # noqa: S104
    return HostPort(host, advertised.port)


def certificate_hosts(http: str, raft: str) -> list[str]:
    """Return the hosts that a node's certificate must name: those of its two addresses, and loopback."""
    hosts = [http_address(http).host, host_port(raft, field="raft", source="raft").host]
    return list(dict.fromkeys([*hosts, "localhost", "127.0.0.1"]))
