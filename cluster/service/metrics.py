"""The Prometheus counters and histograms of a tracker node, and helpers that build gauges.

Names follow https://prometheus.io/docs/practices/naming/
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache

from prometheus_client import CollectorRegistry, Counter, Histogram, ProcessCollector, generate_latest
from prometheus_client.core import GaugeMetricFamily, Metric

_LATENCY_BUCKETS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)


class NodeMetrics:
    """The metrics of one node.

    Each instance has its own registry, because tests run several nodes per process. Its collectors run in a
    worker thread on every scrape.
    """

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        requests = Counter(
            "trimaran_http_requests", "HTTP requests handled", ["route", "status"], registry=self.registry
        )
        seconds = Histogram(
            "trimaran_http_request_seconds",
            "HTTP request latency, from receiving the headers to sending the response",
            ["route"],
            buckets=_LATENCY_BUCKETS,
            registry=self.registry,
        )
        proposals = Counter(
            "trimaran_proposals", "Raft proposals by result", ["result"], registry=self.registry
        )
        self.internal_errors = Counter(
            "trimaran_apply_errors",
            "Commands that failed with an internal error on this node, and were rolled back",
            registry=self.registry,
        )
        self.divergences = Counter(
            "trimaran_state_divergences",
            "Times this node's state diverged from the majority's and was reloaded from a snapshot",
            registry=self.registry,
        )
        # `labels` validates its arguments under a lock, which costs more than the increment itself.
        self._requests = cache(requests.labels)
        self._request_seconds = cache(seconds.labels)
        self._proposals = cache(proposals.labels)
        self.log_writes = Histogram(
            "trimaran_log_write_seconds",
            "Latency of Raft log writes, including the sync to disk",
            buckets=_LATENCY_BUCKETS,
            registry=self.registry,
        )
        ProcessCollector(registry=self.registry)  # Exports memory, file descriptors and CPU time on Linux.

    def record_request(self, route: str, status: int, seconds: float) -> None:
        """Record a finished HTTP request. `route` is the route's name, which keeps the label set small."""
        self._requests(route, status).inc()
        self._request_seconds(route).observe(seconds)

    def record_proposal(self, result: str) -> None:
        """Count a Raft proposal. `result` is "applied", "rule_error", "rejected" or "unknown"."""
        self._proposals(result).inc()

    def render(self) -> bytes:
        """Return all metrics in the Prometheus text format. Blocks, because collectors may read files."""
        return generate_latest(self.registry)


def gauge(name: str, description: str, value: float) -> Metric:
    return GaugeMetricFamily(name, description, value=value)


def gauge_by(label: str, name: str, description: str, values: Mapping[str, float]) -> Metric:
    """Return a gauge with one label. `values` maps each label value to its sample."""
    family = GaugeMetricFamily(name, description, labels=[label])
    for key, value in values.items():
        family.add_metric([key], value)
    return family
