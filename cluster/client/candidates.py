"""Tracker selection: the order in which a client tries the trackers, and its connect timeout.

Configured trackers come first, in the user's order, followed by those discovered from the cluster. `shuffle`
switches to a random order, so that a fleet of devices with the same configuration balances its load.

Each tracker has a circuit breaker. A failure opens the circuit for `OPEN_SECONDS`, doubling with each further
failure up to `OPEN_SECONDS_MAX`, with jitter. Unlike the usual circuit breaker, an open circuit only moves
the tracker to the end of the order, so no tracker is ever skipped. An address that keeps failing and that the
cluster no longer advertises also stays behind the others, because its tracker has probably moved.

This module does no I/O: callers pass in the time, in seconds on a monotonic clock, and the random generator.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass

from trimaran.network.backoff import backoff_seconds

OPEN_SECONDS = 1.0
OPEN_SECONDS_MAX = 30.0
ROUND_SECONDS = 0.1  # The initial backoff after a round in which every tracker failed.
ROUND_SECONDS_MAX = 2.0
DISCOVERED_MAX = 16
STALE_AFTER_FAILURES = 3
CONNECT_TIMEOUT_SECONDS_MIN = 0.5
CONNECT_TIMEOUT_SECONDS_MAX = 4.0
CONNECT_TIMEOUT_FACTOR = 4.0  # The connect timeout as a multiple of the duration of recent attempts.


@dataclass(slots=True)
class Candidate:
    url: str
    is_configured: bool  # True if set by the user, False if discovered from the cluster.
    failures: int = 0  # Consecutive failures.
    open_until: float = float("-inf")
    is_advertised: bool = True  # False if the cluster's latest status did not list this URL.
    tiebreak: float = 0.0  # Zero until `shuffle` assigns a random value.

    def rank(self, now: float) -> tuple[float, bool, float]:
        """Return the sort key. Lower keys are tried first. In order of importance:

        1. Closed circuits come first, followed by open ones in the order in which they will close.
        2. Stale addresses come after the others.
        3. `tiebreak` decides. Before `shuffle`, it is equal for all, so the stable sort keeps the given order.
        """
        is_stale = not self.is_advertised and self.failures >= STALE_AFTER_FAILURES
        open_until = self.open_until if self.is_open(now) else 0.0
        return open_until, is_stale, self.tiebreak

    def is_open(self, now: float) -> bool:
        """Return whether the circuit is open, which means that the tracker failed recently."""
        return now < self.open_until


class Candidates:
    """The trackers that a client knows, ranked by their recent health. Not thread-safe."""

    def __init__(self, urls: Iterable[str], jitter: random.Random) -> None:
        self._jitter = jitter
        self._by_url = {url: Candidate(url, is_configured=True) for url in urls}
        self._is_spread = False
        self.avoided: frozenset[str] = frozenset()  # URLs that are tried only if there is no other.
        self.node_count: int | None = None  # The cluster's size, or None until a status has reported it.
        self._recent_seconds = deque([0.0, 0.0], maxlen=2)  # The durations of the last two attempts.

    def shuffle(self) -> None:
        """Switch to a random order. The order then stays fixed, so that connections are reused."""
        self._is_spread = True
        for candidate in self._by_url.values():
            candidate.tiebreak = candidate.tiebreak or self._jitter.random()

    def record_latency(self, seconds: float) -> None:
        """Record the duration of an attempt, whether or not it succeeded."""
        self._recent_seconds.append(seconds)

    def connect_timeout_seconds(self, round_number: int = 1) -> float:
        """Return the adaptive connect timeout, which doubles with each round over all trackers.

        One slow attempt may indicate a dead tracker, so the timeout stays short. Two in a row indicate a slow
        network or a busy cluster. The timeout then grows, because every new connection costs a tracker a TLS
        handshake.
        """
        first_round = max(CONNECT_TIMEOUT_SECONDS_MIN, CONNECT_TIMEOUT_FACTOR * min(self._recent_seconds))
        return backoff_seconds(round_number, first_round, CONNECT_TIMEOUT_SECONDS_MAX)

    def round_pause_seconds(self, failed_rounds: int) -> float:
        """Return how long to wait before trying all trackers again."""
        return backoff_seconds(failed_rounds, ROUND_SECONDS, ROUND_SECONDS_MAX, self._jitter)

    def urls(self) -> list[str]:
        return list(self._by_url)

    def usable_urls(self) -> list[str]:
        return [url for url in self._by_url if url not in self.avoided] or self.urls()

    def add_configured(self, urls: Iterable[str]) -> None:
        """Put these trackers first, and keep them. A tracker that is already known keeps its circuit breaker."""
        first = {url: self._by_url.get(url) or Candidate(url, is_configured=True) for url in urls}
        for candidate in first.values():
            candidate.is_configured = True
        self._by_url = first | self._by_url
        if self._is_spread:
            self.shuffle()

    def set_discovered(self, urls: Iterable[str]) -> None:
        """Replace the discovered trackers with the first `DISCOVERED_MAX` distinct `urls`.

        Configured trackers always stay, and a tracker that stays keeps its circuit breaker.
        """
        discovered = list(dict.fromkeys(urls))[:DISCOVERED_MAX]
        for candidate in list(self._by_url.values()):
            if not candidate.is_configured and candidate.url not in discovered:
                del self._by_url[candidate.url]
        for url in discovered:
            self._by_url.setdefault(url, Candidate(url, is_configured=False))
        for candidate in self._by_url.values():
            # An empty list says nothing about the cluster, so it makes no address stale.
            candidate.is_advertised = not discovered or candidate.url in discovered
        if self._is_spread:
            self.shuffle()  # Assigns a tiebreak to the new trackers only.

    def ranked(self, now: float) -> list[str]:
        """Return the usable URLs in the order in which to try them."""
        return sorted(self.usable_urls(), key=lambda url: self._by_url[url].rank(now))

    def record_success(self, url: str) -> None:
        """Record a success, which closes the tracker's circuit."""
        if (candidate := self._by_url.get(url)) is not None:
            candidate.failures = 0
            candidate.open_until = float("-inf")

    def record_failure(self, url: str, now: float) -> bool:
        """Record a failure and open the circuit. Return True if this is the first consecutive failure."""
        if (candidate := self._by_url.get(url)) is None:
            return False
        candidate.failures += 1
        candidate.open_until = now + backoff_seconds(
            candidate.failures, OPEN_SECONDS, OPEN_SECONDS_MAX, self._jitter
        )
        return candidate.failures == 1
