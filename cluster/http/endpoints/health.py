"""HTTP handlers for monitoring: liveness and readiness probes, Prometheus metrics and the OpenAPI document.

All values describe this node's local state, without consulting the other nodes. The dashboards and alerts in
`deploy/` depend on the metric names.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from functools import cache

import orjson
from aiohttp import web
from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from cluster.api import types as t
from cluster.api.openapi import openapi_document
from cluster.consensus import ConsensusStatus, DiskState, Role
from cluster.http.handlers import handler
from cluster.service.metrics import gauge, gauge_by
from cluster.service.replica_counts import replication_metrics
from cluster.service.request import Request
from cluster.service.service import Service
from state_machine import queries


@handler
async def health(service: Service, request: Request, _: t.Health) -> web.Response:
    """Respond as long as the process runs, even without a quorum."""
    return web.Response(text="ok\n")


@handler
async def ready(service: Service, request: Request, _: t.Ready) -> web.Response:
    """Respond with 200 if the node can serve all requests, and otherwise with 503 and the reason."""
    reason = service.unready_reason()
    return web.Response(text=f"{reason or 'ready'}\n", status=503 if reason else 200)


@handler
async def metrics(service: Service, request: Request, _: t.Metrics) -> web.Response:
    collector = _ServiceMetrics(service, await replication_metrics(service))
    return web.Response(
        body=await asyncio.to_thread(service.metrics.render) + generate_latest(collector),
        headers={"Content-Type": "text/plain; version=0.0.4; charset=utf-8"},
    )


@handler
async def openapi(service: Service, request: Request, _: t.Openapi) -> web.Response:
    return web.Response(body=_document(service.settings.version), content_type="application/json")


@cache
def _document(version: str) -> bytes:
    return orjson.dumps(openapi_document(version))


class _ServiceMetrics(Collector):
    """Collects the metrics that are read from the service on each scrape. Must run on the event loop."""

    def __init__(self, service: Service, replica_metrics: list[Metric]) -> None:
        self._service = service
        self._replica_metrics = replica_metrics

    def collect(self) -> Iterable[Metric]:
        service = self._service
        status = service.consensus.status()
        build = GaugeMetricFamily(
            "trimaran_build_info",
            "Always 1, labelled with the node's id and version",
            labels=["node", "version"],
        )
        build.add_metric([status.node_id, service.settings.version], 1)
        yield build
        yield gauge("trimaran_revision", "Revision of the replicated state", service.machine.revision)
        yield gauge("trimaran_raft_term", "Current Raft term", status.term)
        yield gauge("trimaran_raft_applied", "Raft index of the last entry applied", status.applied)
        yield gauge("trimaran_raft_committed", "Raft index of the last entry committed", status.committed)
        yield gauge("trimaran_raft_quorum", "1 while the node has a quorum", int(status.quorum))
        yield gauge("trimaran_disk_full", "1 while the disk is full", int(status.disk_full))
        yield gauge(
            "trimaran_disk_stalled", "1 while the disk is stalled", int(status.disk is DiskState.STALLED)
        )
        yield gauge(
            "trimaran_disk_write_age_seconds",
            "Age of the oldest unfinished write to the Raft log or a snapshot; 0 if there is none",
            status.disk_write_age_seconds,
        )
        yield gauge(
            "trimaran_ready", "1 while the node is ready to serve requests", int(not service.unready_reason())
        )
        roles = {role.value: int(role is status.role) for role in Role}
        yield gauge_by("role", "trimaran_raft_role", "1 for the node's role", roles)
        yield gauge_by(
            "node",
            "trimaran_node_reachable",
            "1 for this node and for each node that it is connected to",
            {node.info.node_id: int(node.reachable) for node in status.nodes},
        )
        yield gauge(
            "trimaran_failure_tolerance",
            "Number of working voters that can fail without losing the quorum",
            _failure_tolerance(status),
        )
        yield gauge(
            "trimaran_clock_ahead_seconds",
            "How far this node's clock is ahead of the other nodes' clocks",
            service.consensus.clock_ahead_ms() / 1000,
        )
        if digest := service.machine.comparison.latest:
            yield gauge("trimaran_state_digest", "Digest of the state, equal on all nodes", digest.value)
            yield gauge(
                "trimaran_state_digest_revision",
                "Revision at which the state digest was computed",
                digest.revision,
            )
        space = service.space_quota
        yield gauge("trimaran_space_used_bytes", "Estimated memory of the replicated state", space.used_bytes)
        yield gauge("trimaran_space_quota_bytes", "Space quota of this node", space.bytes_max)
        yield gauge("trimaran_watchers", "Open event streams", len(service.hub))
        yield gauge(
            "trimaran_watch_floor", "Oldest revision from which a watch can resume", service.hub.floor
        )
        closed_watches = CounterMetricFamily(
            "trimaran_watch_closures", "Event streams closed by this node", labels=["reason"]
        )
        for reason, count in service.hub.ended_stream_counts.items():
            closed_watches.add_metric([reason], count)
        yield closed_watches
        announcements = CounterMetricFamily(
            "trimaran_announcements",
            "Peer announcements, by whether they were written to the Raft log",
            labels=["logged"],
        )
        announcements.add_metric(["no"], service.announcer.local)
        announcements.add_metric(["yes"], service.announcer.logged)
        yield announcements
        rows = queries.table_row_counts(service.state)
        yield gauge_by("kind", "trimaran_state", "Number of rows in the replicated state", rows)
        yield from _operating_metrics(service)
        yield from self._replica_metrics


def _operating_metrics(service: Service) -> Iterable[Metric]:
    state = service.state
    expiries: dict[str, float] = {}  # An operator may have certificates on several devices.
    for _, operator in queries.operators(state):
        if not operator.revoked_ms:
            expiries[operator.name] = max(expiries.get(operator.name, 0), operator.expires_ms / 1000)
    description = "Expiry time of each operator's latest certificate"
    yield gauge_by("operator", "trimaran_operator_expiry_timestamp_seconds", description, expiries)
    saved_ms = queries.last_operator_action_ms(state, "confirm_snapshot")
    yield gauge(
        "trimaran_snapshot_saved_timestamp_seconds",
        "When an operator last saved a snapshot from any node; 0 if never",
        (saved_ms or 0) / 1000,
    )


def _failure_tolerance(status: ConsensusStatus) -> int:
    """Return how many more voters can fail before the cluster loses its quorum."""
    voters = [node for node in status.nodes if node.role is not Role.LEARNER]
    working = sum(node.is_working for node in voters)
    return max(0, working - (len(voters) // 2 + 1)) if status.quorum else 0
