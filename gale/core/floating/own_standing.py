"""Lets a load balancer rank itself among those that it hears, on either network. This needs no leader."""

from collections.abc import Mapping

from gale.core.config.shared_config import FloatingAddress
from gale.core.floating.assignment import candidate
from gale.core.floating.ranking import Standing, rank
from gale.core.floating.reach import ROUNDS, Reach
from gale.core.state.cluster_state import ClusterState
from gale.core.text.host_port import host_of


class KnownReaches:
    """KnownReaches has the latest Reach of the load balancer `me`, and of each other one that it hears."""

    def __init__(self, me: str) -> None:
        self._me = me
        self.by_name: Mapping[str, Reach] = {}
        self.silent_rounds = 0  # For so long, its public link has shown no sign of life, although it did before.
        self.is_public_link_down = False
        self.reaches_public: bool | None = None  # Its router, or else a neighbour, answered the last probe there.
        self.shares_no_public_link = False  # When peers were last heard in private, none was heard in public.

    def needs_server_contact(self, state: ClusterState) -> bool:
        """Return whether it has to hear a server before it takes another load balancer's address without a quorum.

        That is so if it could not see a holder on the public link. Its own private link may then be what has failed.
        """
        if not self.shares_no_public_link:
            return False
        own_machines = {host_of(name) for name in state.load_balancers}
        return any(node.phase.forwards and node.info.address not in own_machines for node in state.nodes.values())

    def own_standings(self, state: ClusterState, ineligible: str) -> dict[str, Standing]:
        """Return this load balancer's standing for each floating address."""
        addresses = enumerate(state.shared.floating)
        return {address.name: self._own_and_best(state, number, ineligible)[0] for number, address in addresses}

    def should_yield(self, state: ClusterState, address: FloatingAddress, ineligible: str, has_it: bool) -> bool:
        """Return whether this load balancer should leave an address alone while there is no quorum.

        With a dead public link it can neither serve clients nor see a holder. It would only draw the servers' replies
        away from that holder. Giving an address up takes more evidence of that than not taking it.
        """
        if address not in state.shared.floating:
            return False
        own, best = self._own_and_best(state, state.shared.floating.index(address), ineligible)
        links = own.candidate.reach.links_of(own.candidate.number)
        # It can do both on a further interface. But there it must not shut out a better machine that it cannot hear.
        if not (links and links.further and (links.further == links.working or len(self.by_name) > 1)):
            if (self.is_public_link_down or (links and not links.working)) and not address.routed:
                return True
            if address.source != address.own_sources and self.silent_rounds >= (ROUNDS if has_it else 1):
                return True
        return own.cannot_serve and best.beats(own)

    def is_left_to_me(self, state: ClusterState, address: FloatingAddress, ineligible: str) -> bool:
        """Return whether all other load balancers are heard, and have to yield this address to this one."""
        if address not in state.shared.floating or self.by_name.keys() != state.load_balancers.keys():
            return False
        best, *others = self._ranking(state, state.shared.floating.index(address), ineligible)
        return best.candidate.name == self._me and all(other.cannot_serve and best.beats(other) for other in others)

    def _own_and_best(self, state: ClusterState, number: int, ineligible: str) -> tuple[Standing, Standing]:
        ranking = self._ranking(state, number, ineligible)
        return next(standing for standing in ranking if standing.candidate.name == self._me), ranking[0]

    def _ranking(self, state: ClusterState, number: int, ineligible: str) -> list[Standing]:
        reasons = {name: "" if reach.takes_over else "it takes no address" for name, reach in self.by_name.items()}
        reasons[self._me] = ineligible
        return rank([candidate(state, number, name, self.by_name, reason) for name, reason in reasons.items()])
