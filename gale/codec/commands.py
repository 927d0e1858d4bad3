"""Encodes proposals of the log as protobuf (proto/gale/v1/state.proto). Decoders raise ValueError."""

from dataclasses import asdict
from typing import Any

from google.protobuf.message import DecodeError

from gale.codec.fields import from_message, to_message
from gale.core.state import commands as c
from gale.rpc.v1 import state_pb2 as pb

# A command's class has the same name as its message. This maps that name to the field of pb.Command.
_FIELDS = {field.message_type.name: field.name for field in pb.Command.DESCRIPTOR.fields if field.message_type}


def encode(proposal: c.Proposal) -> bytes:
    """Serialise a proposal for the log. Equal proposals give equal bytes."""
    origin = proposal.origin
    message = pb.Proposal(
        proposer=origin.proposer,
        epoch=origin.epoch,
        sequence=origin.sequence,
        command=_encode_command(proposal.command),
    )
    return message.SerializeToString(deterministic=True)


def decode(payload: bytes) -> c.Proposal:
    """Parse a proposal from the log. Raises ValueError if it is malformed or of an unknown kind."""
    try:
        message = pb.Proposal.FromString(payload)
    except DecodeError as error:
        raise ValueError(f"not a proposal: {error}") from error
    return c.Proposal(c.ProposalId(message.proposer, message.epoch, message.sequence), _decode_command(message.command))


def _encode_command(command: c.Command) -> pb.Command:
    """Build a command's message. The time and the audit info go into the envelope, where the latter is called
    `given`."""
    special: dict[str, Any] = {"time_ms": None, "audit": None}
    if isinstance(command, c.Report):
        special["observations"] = list(map(_encode_observation, command.observations))
    name = type(command).__name__
    parts: dict[str, Any] = {_FIELDS[name]: to_message(command, getattr(pb, name), **special)}
    if (audit := getattr(command, "audit", c.AuditInfo())) != c.AuditInfo():
        parts["given"] = asdict(audit)
    return pb.Command(time_ms=command.time_ms, **parts)


def _decode_command(message: pb.Command) -> c.Command:
    field = message.WhichOneof("kind")
    if field is None:
        raise ValueError("a command of an unknown kind: is another load balancer newer than this one?")
    content = getattr(message, field)
    kind: type[c.Command] = getattr(c, content.DESCRIPTOR.name)
    special: dict[str, Any] = {"time_ms": message.time_ms}
    if kind is c.Report:
        special["observations"] = tuple(map(_decode_observation, content.observations))
    if hasattr(kind, "audit"):
        special["audit"] = from_message(c.AuditInfo, message.given)
    return from_message(kind, content, **special)


def _encode_observation(observation: c.Observation) -> pb.Observation:
    match observation:
        case c.Passed():
            return pb.Observation(passed=to_message(observation, pb.Passed))
        case c.Missed(name, reason):
            return pb.Observation(missed=name, reason=reason)
        case c.NotServing(name, reason):
            return pb.Observation(not_serving=name, reason=reason)
        case c.Goodbye(name):
            return pb.Observation(goodbye=name)


def _decode_observation(message: pb.Observation) -> c.Observation:
    match message.WhichOneof("kind"):
        case "passed":
            return from_message(c.Passed, message.passed)
        case "missed":
            return c.Missed(message.missed, message.reason)
        case "not_serving":
            return c.NotServing(message.not_serving, message.reason)
        case "goodbye":
            return c.Goodbye(message.goodbye)
    raise ValueError("an observation of an unknown kind: is another load balancer newer than this one?")
