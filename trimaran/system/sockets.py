"""TCP options that not every system has. A function that sets one does nothing where it is missing."""

from __future__ import annotations

import os
import select
import socket
import struct
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

# The selector of an event loop, which accepts any number of sockets.
if sys.platform == "win32":
    from trimaran.system.windows.selector import Selector as Selector
else:
    import selectors

    Selector = selectors.DefaultSelector

# Linux's socket tables, each with the prefix that it puts before an IPv4 address (RFC 4291, 2.5.5.2).
_SOCKET_TABLES: Final = (("/proc/net/tcp", b""), ("/proc/net/tcp6", bytes(10) + b"\xff\xff"))
_TABLE_READS_MAX: Final = 3  # A read can miss a socket while other sockets are being closed.
# The number of TCP_NOTSENT_LOWAT. A Python that was built with old headers, such as conda-forge's, lacks the name.
_NOTSENT_LOWAT: Final = {"linux": 25, "darwin": 0x201}.get(sys.platform)
# SO_LINGER with a zero timeout makes `close` send a TCP reset.
_LINGER_RESET: Final = struct.pack("HH" if sys.platform == "win32" else "ii", 1, 0)


def limit_unsent_bytes(opened: socket.socket, size_bytes: int) -> None:
    """Keep the kernel from buffering much more than this beyond what the network is carrying."""
    if _NOTSENT_LOWAT is not None:
        opened.setsockopt(socket.IPPROTO_TCP, _NOTSENT_LOWAT, size_bytes)


def limit_unacknowledged_time(opened: socket.socket, timeout_ms: int) -> None:
    """Let the kernel close the connection if the other side takes no data for this long (RFC 5482)."""
    _set_tcp_option(opened, "TCP_USER_TIMEOUT", timeout_ms)


def enable_keepalives(opened: socket.socket, idle_seconds: int, probes_max: int) -> None:
    """Probe an idle connection once a second, and close it after this many unanswered probes."""
    opened.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    _set_tcp_option(opened, "TCP_KEEPIDLE", idle_seconds)
    _set_tcp_option(opened, "TCP_KEEPALIVE", idle_seconds)  # The macOS name for TCP_KEEPIDLE.
    _set_tcp_option(opened, "TCP_KEEPINTVL", 1)
    _set_tcp_option(opened, "TCP_KEEPCNT", probes_max)


def _set_tcp_option(opened: socket.socket, name: str, value: int) -> None:
    if (option := getattr(socket, name, None)) is not None:
        opened.setsockopt(socket.IPPROTO_TCP, option, value)


def reset_on_close(opened: socket.socket) -> None:
    """Make `close` discard the unsent data, and send a TCP reset."""
    opened.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _LINGER_RESET)


def allow_rebinding(opened: socket.socket) -> None:
    """Let a socket bind to a port on which closed connections still linger, but on which nobody listens."""
    # Windows allows that anyway, and its option would take a port that is in use.
    if sys.platform != "win32":
        opened.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)


def share_port(opened: socket.socket) -> tuple[str, int]:
    """Let other sockets of this user bind to a socket's local address, and return that address."""
    opened.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    if sys.platform != "win32":
        opened.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    host, port, *_ = opened.getsockname()
    return host, port


def is_closed_by_remote(opened: socket.socket) -> bool:
    """Return whether the remote side has closed the socket, even if unread data remains. Only Linux can tell."""
    if sys.platform != "linux":
        return False
    poll = select.poll()
    poll.register(opened, select.POLLRDHUP)
    return bool(poll.poll(0))


def is_same_user(client: tuple[str, int], server: tuple[str, int]) -> bool:
    """Return whether the client's socket belongs to the OS user who runs this process.

    `client` and `server` are the (IP address, port) endpoints of a local TCP connection. On Linux the
    owner comes from the socket tables in proc_net(5), and an unknown owner gives False. On other systems
    the result is always True, so the caller needs another check too.
    """
    return sys.platform != "linux" or _socket_owner(client, server) == os.geteuid()


def _socket_owner(client: tuple[str, int], server: tuple[str, int]) -> int | None:
    for table, prefix in _SOCKET_TABLES * _TABLE_READS_MAX:
        endpoints = _proc_address(prefix, *client), _proc_address(prefix, *server)
        with suppress(OSError):
            for line in Path(table).read_text(encoding="ascii").splitlines()[1:]:
                _, local, remote, _, _, _, _, user_id, _, inode, *_ = line.split()
                if (local, remote) == endpoints and inode != "0":  # Linux lists a closed socket as root's.
                    return int(user_id)
    return None


def _proc_address(prefix: bytes, host: str, port: int) -> str:
    """Format an endpoint as the socket tables do: hexadecimal words in host byte order, then the port."""
    address = socket.inet_pton(socket.AF_INET6, host) if ":" in host else prefix + socket.inet_aton(host)
    words = struct.iter_unpack("=I", address)
    return "".join(f"{word:08X}" for (word,) in words) + f":{port:04X}"
