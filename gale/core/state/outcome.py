"""Defines the possible outcomes of a proposal.

Applied and Rejected are results of its command. With Repeated and Superseded, the command was not run at all.
"""

from dataclasses import dataclass

from gale.core.state.cluster_state import Transition


@dataclass(frozen=True, slots=True)
class Refusal:
    """A Refusal says why one observation in a report was not accepted."""

    node: str
    reason: str


@dataclass(frozen=True, slots=True)
class Applied:
    """Applied says that the command was carried out, and has the events that it recorded."""

    transitions: tuple[Transition, ...] = ()
    refusals: tuple[Refusal, ...] = ()


@dataclass(frozen=True, slots=True)
class Rejected:
    """Rejected says why the command was not carried out."""

    reason: str


@dataclass(frozen=True, slots=True)
class Repeated:
    """Repeated says that this proposal, or a later one of the same epoch, has been applied before."""


@dataclass(frozen=True, slots=True)
class Superseded:
    """Superseded says that the proposer has started a newer epoch. Its next one must be greater than `epoch`."""

    epoch: int


Outcome = Applied | Rejected | Repeated | Superseded
