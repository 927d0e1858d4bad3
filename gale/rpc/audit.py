"""Commits operator commands with who gave them and why: for the log, the events and gale-lb's own log lines."""

import grpc
import structlog

from gale.contracts import Operator
from gale.core.commands import AdminCommand, AuditInfo, Noted
from gale.core.names import is_name
from gale.core.outcome import Rejected
from gale.errors import ConsensusError
from gale.net.tls import Identity, Role
from gale.rpc.auth import caller, peer_address
from gale.rpc.client import USER
from gale.rpc.node_service import one_line

log = structlog.get_logger()


def author(who: Identity | str, why: str) -> AuditInfo:
    return AuditInfo(str(who), one_line(why))


def author_of_call(context: grpc.aio.ServicerContext, why: str, here: str, behalf: str = "") -> AuditInfo:
    """The author of the command in a gRPC call.

    `here`: the address of this load balancer.
    `behalf`: the author that the caller forwards. Only load balancers may name another one.
    """
    identity = caller(context)
    if behalf and (identity is None or identity.role is Role.LOAD_BALANCER):
        return author(one_line(behalf), why)
    return author(identity or _unauthenticated_name(context, here), why)


def _unauthenticated_name(context: grpc.aio.ServicerContext, here: str) -> str:
    """Without certificates: the name that the caller sends, and where the call comes from."""
    sent = dict(context.invocation_metadata() or ()).get(USER, "")
    name = sent if isinstance(sent, str) and is_name(sent) else "somebody"
    source = peer_address(context.peer())
    return f"{name} at {source}" if source else f"{name} on {here.rpartition(':')[0]}"


async def record_event(operator: Operator, event: Noted) -> None:
    """Add an event that changes no state. Without a quorum it is only logged."""
    try:
        outcome = await operator.order(event)
        reason = outcome.reason if isinstance(outcome, Rejected) else ""
    except ConsensusError as error:
        reason = str(error)
    if reason:
        log.warning("event not recorded", what=f"{event.subject}: {event.before} -> {event.after}", reason=reason)


async def commit(operator: Operator, command: AdminCommand, context: grpc.aio.ServicerContext) -> None:
    """Commit the command of a call. Aborts the call if it is refused, or if nothing is decided."""
    try:
        outcome = await operator.order(command)
    except ConsensusError as error:
        await context.abort(grpc.StatusCode.ABORTED, str(error))
    if isinstance(outcome, Rejected):
        await context.abort(grpc.StatusCode.FAILED_PRECONDITION, outcome.reason)


async def catch_up(operator: Operator, context: grpc.aio.ServicerContext) -> None:
    """Wait until the state here has all that is committed. Aborts the call without a quorum."""
    try:
        await operator.barrier()
    except ConsensusError as error:
        await context.abort(grpc.StatusCode.ABORTED, str(error))
