"""Turns a method of the management API into a gRPC handler, and its exceptions into gRPC's status codes.

A method refuses a call by raising one of the errors below. It needs to know nothing else about gRPC.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass
from typing import Any, TypeVar

import grpc

from gale.contracts import Operator
from gale.core.state.commands import AdminCommand, AuditInfo
from gale.core.state.outcome import Outcome, Rejected
from gale.core.versions import CONFIGURATION_SINCE
from gale.errors import ConsensusError, DataplaneError, ErrorKind, GaleError
from gale.rpc.audit import author_of_call
from gale.rpc.auth import ADMINS, called_by_node, caller
from gale.rpc.client import KIND
from gale.rpc.concealment import conceal_message
from gale.runtime.runner import run_steps

POLL_S = 0.02

T = TypeVar("T")
Method = Callable[[Any, "Call"], Awaitable[Any]]


class CallError(GaleError):
    """The call could not be completed. It may have had an effect, and may be repeated."""

    code = grpc.StatusCode.ABORTED


class InvalidRequestError(CallError):
    """The request is wrong in any state of the cluster."""

    code = grpc.StatusCode.INVALID_ARGUMENT


class PreconditionError(CallError):
    """The state of the cluster does not allow the request."""

    code = grpc.StatusCode.FAILED_PRECONDITION


class NotAllowedError(CallError):
    """The caller's certificate does not allow the request."""

    code = grpc.StatusCode.PERMISSION_DENIED


class UnsupportedError(CallError):
    """The caller runs another version, whose form of the request this one does not know."""

    code = grpc.StatusCode.UNIMPLEMENTED


@dataclass(frozen=True, slots=True)
class Call:
    """A Call is what a method knows about its caller."""

    context: grpc.aio.ServicerContext
    operator: Operator

    def author(self, why: str, behalf: str = "") -> AuditInfo:
        """Return who made the call and why, for events and the log."""
        return author_of_call(self.context, why, self.operator.address, behalf)

    async def submit(self, command: AdminCommand) -> Outcome:
        """Commit a command. Methods change the state only through this, so that previews.py can stop them here."""
        return await self.operator.commit_command(command)

    async def commit(self, command: AdminCommand) -> None:
        """Commit a command, and refuse the call if it is rejected."""
        if isinstance(outcome := await self.submit(command), Rejected):
            raise PreconditionError(outcome.reason)

    def configured(self, outcome: T | Rejected) -> T:
        """Return the outcome of a change of the configuration, or refuse the call if the change was rejected."""
        if isinstance(outcome, Rejected):
            state = self.operator.state
            is_starting = not state.config_in_log and not state.why_unsupported(CONFIGURATION_SINCE)
            raise PreconditionError(outcome.reason, kind=ErrorKind.TRY_AGAIN if is_starting else ErrorKind.OTHER)
        return outcome


def handler(method: Method, operator: Operator) -> Callable[[Any, grpc.aio.ServicerContext], Awaitable[Any]]:
    """Return the gRPC handler for a method. It ends the call with the status code of the error that is raised."""

    async def handle(request: Any, context: grpc.aio.ServicerContext) -> Any:
        try:
            response = await method(request, Call(context, operator))
            if called_by_node.get() or ((who := caller(context)) and who.role not in ADMINS):
                response = deepcopy(response)  # It may be a cached page.
                await run_steps(conceal_message(response, with_clients=not called_by_node.get()))
            return response
        except (CallError, ConsensusError, DataplaneError) as error:
            code = error.code if isinstance(error, CallError) else CallError.code
            await context.abort(code, str(error), ((KIND, error.kind.value),))

    return handle


@contextmanager
def validating(error_type: type[CallError] = InvalidRequestError, prefix: str = "") -> Iterator[None]:
    """Refuse the call if the block raises ValueError."""
    try:
        yield
    except ValueError as error:
        raise error_type(f"{prefix}{error}") from None


async def received(reading: Awaitable[T], within_s: float = 20.0) -> T:
    """Wait for a streamed request, and refuse the call if the caller does not end it in time."""
    try:
        return await asyncio.wait_for(reading, within_s)
    except TimeoutError:
        raise InvalidRequestError(f"end the request within {within_s:g} s") from None


async def wait_until(condition: Callable[[], object], within_s: float) -> bool:
    """Wait for a condition to become true, and return whether it did so in time."""
    end_s = asyncio.get_running_loop().time() + within_s
    while not condition():
        if asyncio.get_running_loop().time() > end_s:
            return False
        await asyncio.sleep(POLL_S)
    return True
