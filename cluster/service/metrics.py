"""The metrics in `/metrics` that a node counts or reads from its files, in the text format of Prometheus.

`cluster/http/dispatcher.py` counts requests, `service.py` proposals, and the log its writes to the disk. `cluster/node/`
registers what it reads from the data folder. `cluster/http/health.py` adds the gauges of the service, and serves all.
Names and types follow the conventions of Prometheus: https://prometheus.io/docs/practices/naming/
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache

from prometheus_client import CollectorRegistry, Counter, Histogram, ProcessCollector, generate_latest
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

_SECONDS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)


class Metrics:
    """The metrics of one node. Each has its own registry, because tests run several nodes in one process."""

    def __init__(self) -> None:
        self._registry = CollectorRegistry()
        requests = Counter(
            "trimaran_http_requests", "Requests answered", ["route", "status"], registry=self._registry
        )
        seconds = Histogram(
            "trimaran_http_request_seconds",
            "Time from the request's headers to its answer",
            ["route"],
            buckets=_SECONDS,
            registry=self._registry,
        )
        proposals = Counter(
            "trimaran_proposals", "Proposals by how they ended", ["end"], registry=self._registry
        )
        self._internal_errors = Counter(
            "trimaran_apply_errors",
            "Commands that failed with an internal error on this node, and were rolled back",
            registry=self._registry,
        )
        self._divergences = Counter(
            "trimaran_state_divergences",
            "Times that this node's state differed from the majority's, so that it had to load a snapshot",
            registry=self._registry,
        )
        # `labels` checks its arguments under a lock, which takes longer than the counting.
        self._requests = cache(requests.labels)
        self._seconds = cache(seconds.labels)
        self._proposals = cache(proposals.labels)
        self._log_writes = Histogram(
            "trimaran_log_write_seconds",
            "Time until a write to the log was synced to the disk",
            buckets=_SECONDS,
            registry=self._registry,
        )
        ProcessCollector(registry=self._registry)  # memory, descriptors and processor time, on Linux

    def request(self, route: str, status: int, seconds: float) -> None:
        self._requests(route, status).inc()
        self._seconds(route).observe(seconds)

    def proposal(self, end: str) -> None:
        self._proposals(end).inc()

    def internal_error(self) -> None:
        self._internal_errors.inc()

    def diverged(self) -> None:
        self._divergences.inc()

    def log_written(self, seconds: float) -> None:
        self._log_writes.observe(seconds)

    def register(self, collector: Collector) -> None:
        """Add metrics that `collector` reads at each request to `/metrics`, in a thread."""
        self._registry.register(collector)

    def text(self) -> bytes:
        """Return all metrics. Blocks, because collectors may read files."""
        return generate_latest(self._registry)


def gauge(name: str, description: str, value: float) -> Metric:
    return GaugeMetricFamily(name, description, value=value)


def gauge_by(label: str, name: str, description: str, values: Mapping[str, float]) -> Metric:
    """Return a gauge that has a value for each value of one label."""
    family = GaugeMetricFamily(name, description, labels=[label])
    for key, value in values.items():
        family.add_metric([key], value)
    return family
