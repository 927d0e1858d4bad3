"""Writes the line that `systemctl status gale-node` shows. `gale-ctl node join` reads it, to wait for the node."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from gale.core.status.terms import shown_state

if TYPE_CHECKING:
    from gale.node.session import LoadBalancerSession


def status_line(name: str, sessions: "Sequence[LoadBalancerSession]") -> str:
    """Say in which phase the load balancers have the node, or else why none of them has accepted it."""
    phases = [session.phase for session in sessions if session.phase]
    if not phases:
        return "; ".join(["no load balancer answers", *(session.failure for session in sessions if session.failure)])
    if refusal := next((session.refusal for session in sessions if session.refusal), ""):
        return f"{name} is refused: {refusal}"
    if set(phases) <= {"unknown", "left"}:
        reason = next((session.reason for session in sessions if session.reason), "do they have a quorum?")
        return f"{name} reports to {len(phases)} load balancers, but has not joined: {reason}"
    counts = ", ".join(f"{shown_state(phase)} at {phases.count(phase)}" for phase in sorted(set(phases)))
    return f"{name}: {counts} of {len(sessions)} load balancers"


def has_joined(name: str, line: str) -> bool:
    """Return whether a status line says that the cluster has accepted the node."""
    return line.startswith(f"{name}: ")
