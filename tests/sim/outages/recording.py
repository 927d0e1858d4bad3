"""Records what the kernels of a site do with clients, after every write and twenty times a second."""

from typing import NamedTuple

from gale.core.forwarding.view import View
from tests.sim.outages.faults import Paths
from tests.sim.outages.site import Site

SAMPLE_S = 0.05
COMPARED = "web", "db", "app"  # The check of "mail" is too slow for two load balancers to agree within seconds.
BANS = "the banned clients"

Entry = tuple[str, str]  # a service and the address of a member, or BANS and a client


class Forwarding(NamedTuple):
    """Forwarding is what a view means for clients."""

    used: frozenset[Entry]  # the members that get new flows, and the banned clients
    numbers: frozenset[tuple[Entry, int]]  # Open flows to these members continue, if they have these node numbers.

    @classmethod
    def of(cls, view: View) -> "Forwarding":
        used = {(service, view.nodes[number].address) for service in COMPARED for number in view.owners(service)}
        numbers = {
            ((service, node.address), number)
            for service in COMPARED
            for number, node in view.nodes.items()
            if number not in view.failed.get(service, ())
        }
        return cls(frozenset(used | {(BANS, client) for client, _ in view.bans.items()}), frozenset(numbers))


class Moment(NamedTuple):
    at_s: float
    paths: Paths
    single: Forwarding
    answering: dict[str, Forwarding]  # by role, for those that answer for the address and that clients can reach
    forwarder: str  # the one among them to which the router sends clients, if any
    with_quorum: frozenset[str]
    primaries: frozenset[str]  # the running databases that claim to be the primary
    has_servers: bool  # Some server works.
    gets_replies: bool  # Some server sends its replies to the forwarder.


class Recorder:
    """A Recorder collects the moments of a running site."""

    def __init__(self, site: Site) -> None:
        self.moments: list[Moment] = []
        self._site = site
        self._latest: dict[str, tuple[View, Forwarding]] = {}
        site.kernel_changed = self._record
        self._sample()

    def _sample(self) -> None:
        self._with_quorum = frozenset(role for role, lb in self._site.lbs.items() if lb.has_quorum())
        self._record()
        self._site.outside.call_later(SAMPLE_S, self._sample)

    def _record(self) -> None:
        site, forwarder = self._site, self._site.forwarder()
        kernels = {role: self._forwarding(role, lb.kernel.forwarding_view) for role, lb in site.lbs.items()}
        answering = {
            role: kernels[role]
            for role, lb in site.lbs.items()
            if lb is forwarder or (lb.kernel.answers and site.paths.clients(role))
        }
        single = self._forwarding("single", site.single.kernel.view)
        moment = Moment(
            at_s=site.world.now_s,
            paths=site.paths,
            single=single,
            answering=answering,
            forwarder=forwarder.role if forwarder else "",
            with_quorum=self._with_quorum,
            primaries=frozenset(site.servers.primaries - site.servers.off),
            has_servers=any(service != BANS and server not in site.servers.off for service, server in single.used),
            gets_replies=any(site.neighbour_entries.get(server) is forwarder for server in site.servers.addresses),
        )
        before = self.moments[-1] if self.moments else None
        if not before or (before.forwarder, list(before.answering)) != (moment.forwarder, list(answering)):
            self._note(f"ADDRESS: clients go to {moment.forwarder or 'nobody'}; answering: {list(answering)}")
        if not before or before.with_quorum != moment.with_quorum:
            self._note(f"QUORUM: {sorted(moment.with_quorum)}")
        self.moments.append(moment)

    def _forwarding(self, name: str, view: View) -> Forwarding:
        known_view, known = self._latest.get(name, (None, None))
        if view is known_view:
            return known
        forwarding = Forwarding.of(view)
        self._latest[name] = view, forwarding
        if not known or forwarding.used != known.used:
            self._note(f"VIEW of the {name}: {' '.join(map(':'.join, sorted(forwarding.used)))}")
        return forwarding

    def _note(self, text: str) -> None:
        self._site.trace.add(text, self._site.world.now_s)
