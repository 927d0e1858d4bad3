"""Implements PreviewCommand, which says what an admin command would do, for `--dry-run` and for warnings.

The command's own method runs until it commits, so a preview refuses whatever the real call would refuse. This is a call
of its own, because a released version would ignore a field `dry_run` that it does not know, and make the change.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from gale.core.admin.admin_commands import apply_admin_command, why_command_unsupported
from gale.core.changes.warnings import command_warnings
from gale.core.state.commands import AdminCommand
from gale.core.state.outcome import Outcome, Rejected
from gale.core.state.state_builder import StateBuilder
from gale.rpc.calls import Call, InvalidRequestError, Method, PreconditionError
from gale.rpc.management.review import some_warnings
from gale.rpc.v1 import api_pb2 as pb
from gale.runtime.runner import run_steps


class _WouldCommitError(Exception):
    """This error ends a method at the point where it would commit a command."""

    def __init__(self, command: AdminCommand) -> None:
        self.command = command


class _PreviewCall(Call):
    async def submit(self, command: AdminCommand) -> Outcome:
        raise _WouldCommitError(command)


@dataclass(frozen=True)
class PreviewMethods:
    """PreviewMethods serves PreviewCommand. `_methods` has the other methods of the API by name."""

    _methods: Mapping[str, Method]

    async def PreviewCommand(self, request: pb.PreviewCommandRequest, call: Call) -> pb.CommandPreview:
        if not (field := request.WhichOneof("command")):
            raise InvalidRequestError("name a command that this version can preview")
        previewed = getattr(request, field)
        if getattr(previewed, "here", False):  # A forwarded request commits nothing, and acts at once.
            raise InvalidRequestError("a request with `here` cannot be previewed")
        method = self._methods[previewed.DESCRIPTOR.name.removesuffix("Request")]
        try:
            await method(previewed, _PreviewCall(call.context, call.operator))
        except _WouldCommitError as stop:
            return await _preview(stop.command, call)
        return pb.CommandPreview()


async def _preview(command: AdminCommand, call: Call) -> pb.CommandPreview:
    """Apply a command to a copy of the state, and describe the result."""
    state = call.operator.state
    if reason := why_command_unsupported(state, command):
        raise PreconditionError(reason)
    draft = StateBuilder(state, 0)
    if isinstance(outcome := apply_admin_command(draft, command), Rejected):
        raise PreconditionError(outcome.reason)
    return pb.CommandPreview(
        differences=[f"{event.subject}: {event.before} -> {event.after}" for event in draft.new_events()],
        warnings=some_warnings(await run_steps(command_warnings(state, command))),
    )
