"""The settings of the tracker service, with their units and defaults.

The node's configuration loader fills them from flags, environment variables and the config file. The settings
reference is generated from the trailing comments, so each must stay on the line of its field.

The cost of a large request is measured in rows.
"""

from __future__ import annotations

from pathlib import Path

from msgspec.structs import replace

from trimaran.structs import FrozenStruct
from trimaran.version import __version__

_POSITIVE_SETTINGS = (
    "attempts_seconds",
    "key_changes_per_second",
    "key_rows_per_second",
    "registrations_per_address",
    "relay_user_bytes_per_second",
    "relay_user_connections_max",
    "responses_bytes_max",
    "silence_seconds",
    "token_seconds",
    "user_changes_per_second",
    "user_rows_per_second",
)


class ServiceSettings(FrozenStruct):
    """The tunable limits and timeouts of `Service`. A name ends with its unit, or with `_max` for a limit."""

    cluster_id: str
    data_dir: Path  # the node's signing keys are in `data_dir / "signing"`
    version: str = __version__

    # Deadlines. Longer than an election among servers, but shorter than the timeout of a client, which retries.
    propose_seconds: float = 5.0  # timeout for a write; after it, the outcome is unknown
    read_seconds: float = 1.5  # how long a read may wait for a quorum or for a revision
    body_seconds: float = 20.0  # timeout for receiving a request body
    membership_seconds: float = 60.0  # timeout for adding or removing a node

    # Limits.
    connections_max: int = 30_000  # open client connections; at most one per 1.5 MB of memory
    state_bytes_max: int = 1 << 30  # space quota for the replicated state; at most a quarter of the memory
    silent_seconds: float = 15.0  # timeout for the first request on a new connection
    idle_seconds: float = 75.0  # keep-alive timeout for idle connections
    unread_seconds: float = 30.0  # timeout for a client that stops reading a response or a watch
    requests_max: int = 4_096  # concurrent requests; more are rejected with a retryable error
    caller_requests_max: int = 256  # concurrent requests per user, or per unauthenticated address
    user_changes_per_second: int = 50  # write rate per user; the burst is 40 times this
    bodies_bytes_max: int = 64 << 20  # memory for large request bodies; one caller may use a quarter
    responses_bytes_max: int = 256 << 20  # memory for large responses; one caller may use a quarter
    user_rows_per_second: int = 20_000  # rows in large requests per user; the burst is 10 times this

    # Access keys. One key serves thousands of devices. All keys of a creator get 120% of these limits.
    key_requests_max: int = 2_048  # concurrent requests per key
    key_changes_per_second: int = 3_000  # writes and announcements per key; the burst is 40 times this
    key_rows_per_second: int = 100_000  # rows in large requests per key; the burst is 10 times this
    key_watchers_max: int = 12_000  # open watches per key

    # Relay, for peers behind NAT.
    relay_connections_max: int = 1_000  # concurrent relayed connections; 0 disables the relay
    relay_user_connections_max: int = 200  # relayed connections per user, or for all keys of a creator
    relay_user_bytes_per_second: int = 50_000_000  # relay bandwidth per user
    relay_user_bytes_per_day: int = 500_000_000_000  # daily relay quota per user

    # Authentication.
    token_seconds: float = 30 * 60  # token lifetime in groups that do not set their own
    skew_seconds: float = 60.0  # tolerated clock skew between devices
    signing_key_seconds: float = 7 * 86_400  # rotation interval of a node's signing key
    attempts_per_account: int = 10  # failed logins per account and address within `attempts_seconds`
    attempts_per_address: int = 100  # failed logins per address within `attempts_seconds`
    registrations_per_address: int = 200  # new accounts per address within `attempts_seconds`
    attempts_seconds: float = 300.0  # rate limit window for failed logins and new accounts
    hash_threads: int = 1  # threads for password hashing; each can use a full core
    hash_queue_max: int = 64  # queued password checks; half of the queue is reserved for logins
    hash_memory_kib: int = 19_456  # argon2id memory cost, as recommended by OWASP
    hash_passes: int = 2  # argon2id time cost

    # Leases and announcements.
    lease_seconds: float = 30.0  # how long a peer counts as online after its last announcement
    announce_seconds: float = 10.0  # interval between a peer's announcements
    renew_seconds: float = 3.0  # interval between a node's batched lease renewals
    silence_seconds: float = 86_400.0  # how long a replica may be offline before another replaces it
    prune_seconds: float = 600.0  # how often expired revocations, invites and keys are deleted

    # Watch.
    heartbeat_seconds: float = 0.25  # default and minimum interval between watch heartbeats
    heartbeat_quorum_seconds: float = 0.5  # heartbeats stop when the last quorum contact is older than this
    watchers_max: int = 20_000  # open watches
    user_watchers_max: int = 512  # open watches per user; each running peer has one
    watch_queue_bytes_max: int = 32 << 10  # send buffer per watch; when full, only revocations are added
    watch_unsent_bytes_max: int = 128 << 20  # total send buffers; above this, the slowest watches are closed
    watch_history_changes_max: int = 100_000  # changes retained for watches that lag or reconnect
    watch_history_bytes_max: int = 64 << 20  # memory for the retained changes

    def with_home_timers(self) -> ServiceSettings:
        """Return these settings with deadlines that suit `RaftSettings.with_home_timers`."""
        return replace(
            self,
            read_seconds=max(self.read_seconds, 5.0),
            heartbeat_quorum_seconds=max(self.heartbeat_quorum_seconds, 10.0),
        )

    def __post_init__(self) -> None:
        for name in _POSITIVE_SETTINGS:
            if getattr(self, name) <= 0:
                raise ValueError(f"{name} must be positive")
        if self.announce_seconds >= self.lease_seconds:
            raise ValueError("announce_seconds must be shorter than lease_seconds")
        if self.renew_seconds >= self.lease_seconds:
            raise ValueError("renew_seconds must be shorter than lease_seconds")
