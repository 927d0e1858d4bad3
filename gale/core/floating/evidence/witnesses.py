"""Chooses whom to probe on the public network, and measures who answers this machine's own address there.

Routers are the best witnesses, because most clients are behind them. Where no router is known or answers, the
neighbours that have asked for a floating address take their place. All get ARP requests, or neighbour solicitations for
IPv6. Pings would not do, because many routers limit them.
"""

from collections.abc import Container, Iterable, Mapping, Sequence
from typing import TypeVar

from gale.core.config.service import ip_version
from gale.core.floating.reach import NEIGHBOUR, NOBODY, ROUTER, Reach, Witness

T = TypeVar("T")
SEARCHED = 2  # A search tries so many further witnesses in each round.


def in_turn(choices: Sequence[T], turn: int) -> list[T]:
    """Return a few of the choices, and the following ones at the next turn."""
    return [choices[(turn * SEARCHED + offset) % len(choices)] for offset in range(min(SEARCHED, len(choices)))]


class PublicWitnesses:
    """PublicWitnesses keeps probing the best witness that answers, and searches for another one when it stops."""

    def __init__(self) -> None:
        self.known: list[Witness] = []  # the best first
        self.answering: Witness | None = None  # the best one that answered in the last round
        self.last_answering: Witness | None = None
        self.silent_rounds = 0  # since the last answer or new neighbour; it stays 0 until somebody has answered
        self._askers = set[str]()
        self._turn = 0

    def to_probe(
        self, routers: Iterable[str], askers: Sequence[str], peers: Iterable[Reach], load_balancers: Container[str] = ()
    ) -> list[Witness]:
        """Return the witnesses for this round.

        `load_balancers` are neighbours that have turned out to be such. One may be the gateway to its containers, but
        it never answers a probe from a floating address, which it has too.
        """
        self._turn += 1
        if self.last_answering and self.last_answering.address in load_balancers:
            self.answering = self.last_answering = None
        if not self._askers.issuperset(askers):
            self.silent_rounds = 0
        self._askers = set(askers)
        # Comparisons with other load balancers are fair only if this one has tried their witnesses.
        shared = [Witness(peer.witness, peer.witness_is_router) for peer in peers if peer.witness]
        last = [self.last_answering] if self.last_answering else []
        gateways = (*routers, *(witness.address for witness in shared if witness.is_router))
        addresses = [router for router in gateways if router not in load_balancers]
        self.known = [Witness(router, True) for router in addresses]
        others = (*last, *shared, *map(Witness, askers))
        self.known += (Witness(other.address) for other in others if other.address not in addresses)
        self.known = [witness for witness in dict.fromkeys(self.known) if witness.address not in load_balancers]
        if self.answering in self.known and (self.answering.is_router or not addresses):
            return [self.answering]
        searched = [witness for witness in self.known if witness.is_router or self.answering not in self.known]
        first = [witness for witness in self.known if any(witness.address == one.address for one in (*last, *shared))]
        return list(dict.fromkeys((*first, *in_turn(searched, self._turn))))

    def own_routers(
        self, routers: Sequence[str], peers: Iterable[Reach], load_balancers: Container[str]
    ) -> list[Witness]:
        """Return the witnesses for this round if addresses are routed. The peers' routers may be on other links.

        A router that has answered stays known, because a route that was learned from it ends when the link fails.
        """
        routers = [*routers, *([self.last_answering.address] if self.last_answering else ())]
        return self.to_probe(routers, (), [peer for peer in peers if peer.witness in routers], load_balancers)

    def is_conclusive(self, results: Mapping[Witness, bool | None], peers: Iterable[Reach]) -> bool:
        """Return whether one of the own routers is known to answer probes. Otherwise their silence means nothing."""
        answers_peer = any(Witness(peer.witness, True) in self.known for peer in peers)
        return bool(self.last_answering) or any(results.values()) or answers_peer

    @property
    def expected(self) -> int:
        """Return what a working link would measure."""
        return max((ROUTER if witness.is_router else NEIGHBOUR for witness in self.known), default=NOBODY)

    def for_address(self, ip: str) -> list[Witness]:
        """Return the witnesses for a floating IP address."""
        fitting = [witness for witness in self.known if ip_version(witness.address) == ip_version(ip)]
        best = self.answering or Witness("")
        alike = [witness for witness in fitting if witness.is_router == best.is_router]
        return sorted(alike or fitting, key=lambda witness: witness != best)

    def record(self, results: Mapping[Witness, bool | None]) -> int | None:
        """Take a round's results. Return NOBODY, NEIGHBOUR or ROUTER, or None if too few probes have run."""
        # The first witness is the one that is most likely to answer.
        if not any(results.values()) and next(iter(results.values()), None) is None:
            self.silent_rounds = 0
            return None
        self.answering = next((witness for witness in self.known if results.get(witness)), None)
        self.last_answering = self.answering or self.last_answering
        self.silent_rounds = self.silent_rounds + 1 if self.last_answering and not self.answering else 0
        if self.answering is None:
            return NOBODY
        return ROUTER if self.answering.is_router else NEIGHBOUR
