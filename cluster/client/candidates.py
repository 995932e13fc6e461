"""The order in which a client asks the trackers, and how long it waits for each. `failover.py` and `watch_stream.py`
follow both.

The trackers that the user gave come first, in the user's order, then those learnt from the cluster. A tracker that
failed is asked last for a while: for `OPEN_SECONDS` after the first failure, and for twice as long after each further
failure, up to `OPEN_SECONDS_MAX` (a circuit breaker). Random jitter keeps clients from returning all at once. No
tracker is ever left out. But an address that keeps failing, and that the cluster does not name, stays behind the others: its
tracker has probably moved. The computers of a fleet all have the same list, so each takes an order of its own (`spread`).

This module does no I/O: the caller gives the time, in seconds of a monotonic clock, and the random generator.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass

from cluster.api.network.backoff import backoff_seconds

OPEN_SECONDS = 1.0
OPEN_SECONDS_MAX = 30.0
ROUND_SECONDS = 0.1  # the pause after the first round in which no tracker could answer
ROUND_SECONDS_MAX = 2.0
LEARNT_MAX = 16
LEFT_AFTER_FAILURES = 3
PATIENCE_SECONDS_MIN = 0.5
PATIENCE_SECONDS_MAX = 4.0
PATIENCE_FACTOR = 4.0  # times the duration of recent attempts


@dataclass(slots=True)
class Candidate:
    url: str
    is_given: bool  # by the user, not learnt from the cluster
    failures: int = 0  # in a row
    open_until: float = float("-inf")
    is_named: bool = True  # by the cluster, as far as that is known
    place: float = 0.0  # random after `spread`

    def rank(self, now: float) -> tuple[float, bool, float]:
        is_left = not self.is_named and self.failures >= LEFT_AFTER_FAILURES
        return self.open_until if self.is_open(now) else 0.0, is_left, self.place

    def is_open(self, now: float) -> bool:
        """Whether the circuit is open: the tracker failed a short time ago."""
        return now < self.open_until


class Candidates:
    def __init__(self, urls: Iterable[str], jitter: random.Random) -> None:
        self._jitter = jitter
        self._by_url = {url: Candidate(url, is_given=True) for url in urls}
        self._is_spread = False
        self.node_count: int | None = None  # of the cluster; None until a tracker has told it
        self._recent_seconds = deque([0.0, 0.0], maxlen=2)  # the durations of the latest attempts

    def spread(self) -> None:
        """Ask the trackers in a random order from now on. It stays the same, so that connections are used again."""
        self._is_spread = True
        for candidate in self._by_url.values():
            candidate.place = candidate.place or self._jitter.random()

    def attempt_took(self, seconds: float) -> None:
        """Record how long an attempt lasted, whether the tracker answered or not."""
        self._recent_seconds.append(seconds)

    def patience_seconds(self, round_number: int = 1) -> float:
        """Return how long to wait for a connection. The time doubles with each round over all trackers.

        One slow attempt may mean a dead tracker, which the client must leave soon. Two in a row mean a slow network or a
        busy cluster. Then the client waits longer, because each new connection costs a tracker another TLS handshake.
        """
        first_round = max(PATIENCE_SECONDS_MIN, PATIENCE_FACTOR * min(self._recent_seconds))
        return backoff_seconds(round_number, first_round, PATIENCE_SECONDS_MAX)

    def urls(self) -> list[str]:
        return list(self._by_url)

    def learn(self, urls: Iterable[str]) -> None:
        """Replace the learnt trackers by `urls`, at most `LEARNT_MAX` of them."""
        learnt = list(dict.fromkeys(urls))[:LEARNT_MAX]
        for url in [c.url for c in self._by_url.values() if not c.is_given and c.url not in learnt]:
            del self._by_url[url]
        for url in learnt:
            self._by_url.setdefault(url, Candidate(url, is_given=False))
        for candidate in self._by_url.values():
            candidate.is_named = not learnt or candidate.url in learnt
        if self._is_spread:
            self.spread()

    def ranked(self, now: float) -> list[str]:
        """Return all trackers in the order in which to ask them."""
        return [c.url for c in sorted(self._by_url.values(), key=lambda c: c.rank(now))]

    def answered(self, url: str) -> None:
        if (candidate := self._by_url.get(url)) is not None:
            candidate.failures = 0
            candidate.open_until = float("-inf")

    def failed(self, url: str, now: float) -> bool:
        """Record a failure. Return whether it is the first one since the tracker answered."""
        if (candidate := self._by_url.get(url)) is None:
            return False
        candidate.failures += 1
        candidate.open_until = now + backoff_seconds(
            candidate.failures, OPEN_SECONDS, OPEN_SECONDS_MAX, self._jitter
        )
        return candidate.failures == 1
