"""Operator authentication, the operator audit log, and the HTTP handlers that manage operators.

An operator authenticates with a client certificate from the cluster's CA (mutual TLS), whose key must be
registered in the replicated state. A member node may create an operator with its own node certificate, so the
data directory of any member is enough to regain access to the cluster.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

import msgspec

from cluster.api import problems as kinds
from cluster.api import types as t
from cluster.api.certificates import NODE_URI, OPERATOR_URI
from cluster.http.handlers import handler
from cluster.http.pagination import paginate
from cluster.service.authority import Operator
from cluster.service.problems import ProblemError
from cluster.service.request import Request
from cluster.service.service import Service
from state_machine import queries
from state_machine.commands import FinishOperatorAction, PutOperator, RecordOperatorAction, RevokeOperator
from state_machine.rules.operators import is_active_operator
from state_machine.schema.invites import invite_id
from trimaran.hints import command_line
from trimaran.network.acceptor import unmap_ipv4
from trimaran.structs import convert_struct

log = logging.getLogger("cluster.operators")


# The body fields that are copied to the audit log, in addition to all path parameters. The names apply to
# every operator route, and the log is replicated, so never add a field that can contain a secret.
_LOGGED_FIELDS = ("id", "to", "registration", "name", "value", "peer_id")


async def check_operator(service: Service, request: Request) -> Operator:
    """Return the operator who sent the request. Raises `ProblemError` for any other caller.

    A GET that needs a quorum is checked again after a read barrier, so a revoked operator cannot read from a
    lagging node. The handler needs no barrier of its own.
    """
    operator = await _identify_operator(service, request)
    if request.route.method == "GET" and request.route.needs_quorum:
        await service.barrier()
        operator = await _identify_operator(service, request)
    return operator


async def _identify_operator(service: Service, request: Request) -> Operator:
    connection = request.http_request.get_extra_info("ssl_object")
    operator = service.authority.identify_client(connection, OPERATOR_URI)
    if operator is not None:
        if not is_active_operator(service.state, operator.key):
            await service.barrier()  # This node may not have applied the operator's registration yet.
        if is_active_operator(service.state, operator.key):
            return operator
        raise ProblemError(
            kinds.OPERATORS_ONLY,
            f"The operator {operator.name!r} was revoked, or was never listed in this cluster.",
            hint=f"Create a new operator from the data directory of a member node: {command_line('cluster operator add', data_dir='DIR')}",
        )
    # The caller has no operator certificate, but some routes also admit the certificate of a member node.
    caller = service.authority.identify_client(connection, NODE_URI)
    if caller is not None and request.route.allows_nodes:
        for node in service.consensus.status().nodes:
            if node.info.key_fingerprint == caller.key:
                return Operator(f"node {node.info.node_id}", key="", node_id=node.info.node_id)
        raise ProblemError(
            kinds.OPERATORS_ONLY,
            "This node is not a member of the cluster, so it has no permissions.",
            hint=f"Use the data directory of a member node. List the members: {command_line('cluster status')}",
        )
    raise ProblemError(kinds.OPERATORS_ONLY, "This needs an operator's client certificate.")


async def run_audited[ResultT, Result](
    handle: Callable[[], Awaitable[ResultT]], service: Service, request: Request
) -> ResultT:
    """Run an operator's handler with write-ahead audit logging.

    The request is recorded before the handler runs, so that no action goes unrecorded, and the outcome is
    recorded afterwards. Reads are audited only if their route asks for it.
    """
    if request.route.method == "GET" and not request.route.is_audited:
        return await handle()
    entry_number = await _record_request(service, request)
    try:
        result = await handle()
    except ProblemError as problem:
        # Record a rejection only if it is final. A retryable problem, such as a lost quorum, is "definite"
        # only for the step that failed. Earlier steps may have taken effect, so the outcome stays unknown.
        if problem.kind.outcome == "definite" and not problem.kind.retry:
            await _record_outcome(service, request, entry_number, is_done=False)
        raise
    await _record_outcome(service, request, entry_number, is_done=True)
    return result


async def _record_outcome(service: Service, request: Request, entry_number: int, *, is_done: bool) -> None:
    """Record the outcome, on a best-effort basis.

    If the write fails, the operator still gets the response.
    """
    log.info(
        "operator %s: %s was %s", request.operator.name, request.route.name, "done" if is_done else "rejected"
    )
    await service.try_write(FinishOperatorAction(entry_number, is_done))


async def _record_request(service: Service, request: Request) -> int:
    """Append the request to the replicated audit log, and return the entry's number. Raises `ProblemError`.

    Applying the command also checks, against the latest state, that the operator has not been revoked.
    """
    name = request.route.name
    fields = msgspec.to_builtins(request.body) or {}
    parameters = dict(request.params)
    parameters |= {
        field: str(fields[field]) for field in _LOGGED_FIELDS if fields.get(field) not in (None, "")
    }
    if request.route is t.CreateClusterInvite.route:
        # The details of an invite are nested in its grant. `only_for` is (node id, Raft address).
        grant = fields["grant"]
        parameters = {"invite_type": grant["type"], "invite_id": invite_id(fields["secret_hash"])}
        if grant.get("only_for"):
            parameters["id"] = grant["only_for"][0]
        if grant.get("peer_id"):
            parameters["peer_id"] = grant["peer_id"]
    operator, address = request.operator, unmap_ipv4(request.http_request.remote or "")
    log.info("operator %s at %s: %s %s", operator.name, address, name, " ".join(parameters.values()))
    command = RecordOperatorAction(operator.key, operator.name, address, name, parameters, service.wall_ms())
    try:
        return int((await service.write_idempotent(command)).value)
    except ProblemError as problem:
        if problem.kind is not kinds.OUTCOME_UNKNOWN:
            raise
        # Only the audit entry is in doubt. The handler has not run, so the operator can safely retry.
        raise ProblemError(
            kinds.UNAVAILABLE,
            "The cluster did not confirm in time that it recorded this request in the audit log. Nothing else was done.",
            retry_after_seconds=0.5,
        ) from None


@handler
async def create_operator(service: Service, request: Request, args: t.CreateOperator) -> t.OperatorResponse:
    """Issue an operator certificate and register its key. For a registered key, renew the certificate."""
    pem, key, expires_ms = await asyncio.to_thread(
        service.authority.certify_operator, args.csr_pem, args.name
    )
    await service.write_idempotent(PutOperator(key, args.name, args.node_id, service.wall_ms(), expires_ms))
    return t.OperatorResponse(certificate_pem=pem, key=key, expires_at_ms=expires_ms)


@handler
async def list_operators(service: Service, request: Request, _: t.ListOperators) -> t.OperatorsResponse:
    """List all operators, including revoked ones."""
    return t.OperatorsResponse(
        operators=[
            t.OperatorView(
                key=key,
                name=row.name,
                node_id=row.node_id,
                added_at_ms=row.added_ms,
                expires_at_ms=row.expires_ms,
                revoked_at_ms=row.revoked_ms or None,
            )
            for key, row in queries.operators(service.state)
        ]
    )


@handler
async def operators_log(service: Service, request: Request, args: t.OperatorsLog) -> t.OperatorsLogResponse:
    """Return one page of the latest `limit` audit log entries, newest first."""
    entries, cursor = paginate(
        service,
        request,
        queries.operator_actions(service.state)[: args.limit],
        key=lambda entry: (-entry.number, ""),
        view=lambda entry: convert_struct(entry, t.OperatorActionView),
    )
    return t.OperatorsLogResponse(entries=entries, next=cursor)


async def revoke_node_operators(service: Service, node_id: str, caller: Operator) -> list[str]:
    """Revoke the operators whose private keys are stored on a removed node, and return their names.

    The calling operator is never revoked, even if its key is stored on that node.
    """
    revoked = []
    for key, row in queries.operators(service.state):
        if row.node_id == node_id and key != caller.key and not row.revoked_ms:
            await service.write_idempotent(RevokeOperator(key, service.wall_ms()))
            revoked.append(row.name)
    return revoked
