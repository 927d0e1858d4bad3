"""Provides the log of three load balancers with two floating addresses."""

from dataclasses import replace

import gale
from gale.core.apply import apply
from gale.core.config.shared_config import FloatingAddress, SharedConfig
from gale.core.floating.assignment import LoadBalancerReadiness, next_assignment
from gale.core.floating.confirmation import Confirmation
from gale.core.floating.reach import Reach
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import (
    SECRET_BYTES,
    Announce,
    Assign,
    Command,
    Proposal,
    ProposalId,
)
from gale.core.state.outcome import Applied, Outcome
from tests.unit.strategies import configure

A, B, C = ALL = ("10.0.0.1:9090", "10.0.0.2:9090", "10.0.0.3:9090")
ONE = FloatingAddress(("203.0.113.10", "2001:db8::10"), ("10.0.0.110", "fd00::110"))
TWO = FloatingAddress(("203.0.113.11",), ("10.0.0.111",))
SHARED = SharedConfig(floating=(ONE, TWO))
TERM = 7
SECRET = bytes(range(SECRET_BYTES))


class Log:
    """A Log applies commands to a state, and gives each one the next index."""

    def __init__(self, shared: SharedConfig = SHARED, configured: bool = True) -> None:
        """Unless it is `configured`, the log has no configuration yet, and the leader's file is in force."""
        self.state, self.index = ClusterState(), 0
        self.confirmations = dict.fromkeys(ALL, Confirmation.GIVEN)
        for address in ALL:
            self.put(announce(address, shared, leads=address == A))
        if configured:
            assert isinstance(self.put(configure(shared)), Applied)
        self.state = replace(self.state, secret=SECRET)

    def put(self, command: Command, term: int = TERM) -> Outcome:
        self.index += 1
        origin = ProposalId(B, 1, self.index)
        self.state, outcome = apply(self.state, Proposal(origin, command), self.index, term)
        return outcome

    def give(self, address: FloatingAddress, to: str) -> None:
        was = self.state.floating[address.name].index
        assert isinstance(self.put(Assign(0, address.name, was, to, TERM, True, "it is new")), Applied)

    def decide(self, readiness: LoadBalancerReadiness, *reaches: Reach) -> tuple[str, str, bool, str] | None:
        command = next_assignment(
            self.state,
            readiness,
            {reach.load_balancer: reach for reach in reaches},
            TERM,
            9,
            lambda move: self.confirmations[move.target],
        )
        return command and (command.address, command.to, command.ended, command.cause)


def announce(
    address: str, shared: SharedConfig = SHARED, *, leads: bool = False, version: str = gale.__version__
) -> Announce:
    return Announce(0, address, "10.0.0.1:5555", version, shared, False, leads, ALL)
