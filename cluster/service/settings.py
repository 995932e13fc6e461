"""The settings of the tracker service, with their units and defaults.

`cluster/node/config.py` reads them from flags, environment and file. The comments on the fields become
`docs/reference/tracker-settings.md`.
"""

from __future__ import annotations

from pathlib import Path

from msgspec import Struct


class ServiceSettings(Struct, frozen=True, kw_only=True):
    """Names end with their unit."""

    cluster_id: str
    data_dir: Path  # the node's signing keys are in `data_dir / "signing"`
    version: str = "0.2.0"
    insecure: bool = False  # plain HTTP without certificates; every caller from this computer is an operator

    # Deadlines. Shorter than a client's patience, longer than an election.
    propose_seconds: float = 5.0  # how long a change may take; then its outcome is unknown
    read_seconds: float = 1.5  # how long a read may wait for a majority or for a revision
    body_seconds: float = 20.0  # how long the body of a request may take to arrive
    membership_seconds: float = 60.0  # how long adding or removing a node may take

    # Limits.
    connections_max: int = 30_000  # open connections of users and peers
    silent_seconds: float = 15.0  # how long a new connection may wait with its first request
    idle_seconds: float = 75.0  # how long a connection may stay open without a request
    unread_seconds: float = 30.0  # how long a caller may read nothing of an answer or a watch
    requests_max: int = 4_096  # requests at the same time; more are refused for now
    caller_requests_max: int = 256  # the same for one user, or for one address without a session
    user_changes_per_second: int = 50  # changes of one user; at first 40 times as many at once
    bodies_bytes_max: int = 64 << 20  # size of all large requests in progress; one caller may use a quarter
    answers_bytes_max: int = 256 << 20  # size of all long answers being read; one caller may use a quarter
    user_rows_per_second: int = 20_000  # rows in large requests of one user; at first tenfold

    # Access keys. Each is for thousands of computers. All keys of one maker get a fifth more than one.
    key_requests_max: int = 2_048  # requests of one key at the same time
    key_changes_per_second: int = 3_000  # changes and announcements of one key; at first 40 times as many
    key_rows_per_second: int = 100_000  # rows in large requests of one key; at first tenfold
    key_watchers_max: int = 12_000  # open watches of one key

    # Relay, for peers behind routers.
    relay_connections_max: int = 1_000  # connections that are passed on to peers at the same time; 0: none
    relay_user_connections_max: int = 200  # the same for one user, or for all keys of one maker
    relay_user_bytes_per_second: int = 50_000_000  # passed on for the peers of one user
    relay_user_bytes_per_day: int = 500_000_000_000  # the same within a day

    # Rights.
    session_seconds: float = 30 * 86_400  # how long a sign-in lasts; a running peer renews it
    token_seconds: float = 30 * 60  # how long a token is valid in a group without an offline time
    skew_seconds: float = 60.0  # how much the clocks of two computers may differ
    signing_key_seconds: float = 7 * 86_400  # how long a node signs with the same key
    attempts_per_account: int = 10  # failed sign-ins to one account within `attempts_seconds`
    attempts_per_address: int = 100  # failed sign-ins from one address, within `attempts_seconds`
    registrations_per_address: int = 200  # new accounts from one address within `attempts_seconds`
    attempts_seconds: float = 300.0  # how long a failed sign-in or a new account counts
    hash_threads: int = 1  # passwords that are checked at the same time; each takes a core
    hash_queue_max: int = 64  # passwords that wait to be checked; half of the places are for sign-ins only
    hash_memory_kib: int = 19_456  # memory for checking a password with argon2id, as OWASP recommends
    hash_passes: int = 2  # passes of argon2id

    # Leases and announcements.
    lease_seconds: float = 30.0  # how long a silent peer counts as alive
    announce_seconds: float = 10.0  # how often a peer announces itself
    renew_seconds: float = 3.0  # how often a node reports to the others which peers are alive
    silence_seconds: float = 86_400.0  # how long a keeper may be off before another takes its place
    prune_seconds: float = 600.0  # how often expired revocations, sessions and keys are deleted

    # Watch.
    heartbeat_seconds: float = 0.25  # between the heartbeats of a watch that does not ask for fewer
    heartbeat_quorum_seconds: float = 0.5  # heartbeats stop when the last contact with a majority is older
    watchers_max: int = 20_000  # open watches
    user_watchers_max: int = 512  # open watches of one user; each running peer has one
    watch_queue_bytes_max: int = 32 << 10  # unsent data of one watch; then only revocations are added
    watch_unsent_bytes_max: int = 128 << 20  # unsent data of all watches; then the slowest ones are closed
    watch_kept_changes_max: int = 100_000  # changes that are kept for watches that are behind
    watch_kept_bytes_max: int = 64 << 20  # size of these changes
    watch_ahead_seconds: float = 3.0  # how long a watch that reconnects may wait for this node

    def __post_init__(self) -> None:
        if min(self.registrations_per_address, self.user_changes_per_second, self.attempts_seconds) <= 0:
            raise ValueError(
                "registrations_per_address, user_changes_per_second and attempts_seconds must be positive"
            )
        if min(self.answers_bytes_max, self.user_rows_per_second) <= 0:
            raise ValueError("answers_bytes_max and user_rows_per_second must be positive")
        if min(self.relay_user_connections_max, self.relay_user_bytes_per_second) <= 0:
            raise ValueError("relay_user_connections_max and relay_user_bytes_per_second must be positive")
        if min(self.key_changes_per_second, self.key_rows_per_second) <= 0:
            raise ValueError("key_changes_per_second and key_rows_per_second must be positive")
        if self.announce_seconds >= self.lease_seconds:
            raise ValueError("announce_seconds must be shorter than lease_seconds")
        if self.renew_seconds >= self.lease_seconds:
            raise ValueError("renew_seconds must be shorter than lease_seconds")
        if self.silence_seconds <= 0:
            raise ValueError("silence_seconds must be positive")
        if self.token_seconds <= 0 or self.session_seconds <= 0:
            raise ValueError("token_seconds and session_seconds must be positive")
