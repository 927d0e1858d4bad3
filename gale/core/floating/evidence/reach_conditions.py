"""Words what a load balancer has found out about its links and its floating addresses, as conditions."""

from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import replace

from gale.core.conditions import Condition, Severity
from gale.core.floating.evidence.address_check import Side, SideCheck
from gale.core.floating.placement import Place
from gale.core.floating.ranking import Shortfalls
from gale.core.floating.reach import NOBODY, ROUTER, SERVES_CLIENTS, Reach, Witness
from gale.core.health.checks.self_doubt import SERVER_REACH
from gale.core.state.cluster_state import ClusterState
from gale.core.text.listing import join_some
from gale.core.versions import RANKING_SINCE

PUBLIC_LINK = Condition("public link")
PUBLIC_ADDRESS = Condition("public address", log_changes=False)
SOURCE_ADDRESS = Condition("source address", log_changes=False)
PROBES_IGNORED = Condition("probes ignored", severity=Severity.WARNING)
UNTESTED = Condition("link check", log_changes=False)
ADDRESS_FAILED = Condition("address failed")
ADDRESS_NETWORK = Condition("address network")
NAMED_MAX = 3


def link_condition(
    state: ClusterState, interface: str, own: Reach, peers: Sequence[Reach], known: Sequence[Witness], had_contact: bool
) -> Condition:
    """Return what is wrong with the public link. `known` are the witnesses that should answer, the best first."""
    subject = f"its public interface {interface}"
    if Shortfalls.of(own, peers).public:
        witness = max(peers, key=lambda peer: peer.public.least).witness
        # An older leader reads no Reach, and moves addresses only when it is asked to.
        must_ask = bool(state.why_unsupported(RANKING_SINCE))
        silent = replace(PUBLIC_LINK, blocks_readiness=True, withdraws_after_ms=0, blocks_addresses=must_ask)
        return silent.because(
            f"{subject} does not reach {witness}, which another load balancer reaches",
            "it gives up its floating addresses to any that can serve them; check its switch port and VLAN",
        )
    doubt = "gale cannot tell whose fault that is"
    is_spared = own.public.most == SERVES_CLIENTS
    if known and known[0].is_router and (own.public.most < ROUTER or is_spared):
        return PUBLIC_LINK.because(f"{subject} gets no answer from the router {known[0].address}", doubt)
    if known and (own.public.most == NOBODY or is_spared):
        return PUBLIC_LINK.because(
            f"{subject} gets no answer from any neighbour that has used a floating address", doubt
        )
    if own.peers.most:
        return PUBLIC_LINK
    if had_contact:
        return PUBLIC_LINK.because(f"{subject} has lost contact with the other load balancers", doubt)
    return replace(PUBLIC_LINK, severity=Severity.WARNING).because(
        f"{subject} has no contact with the other load balancers",
        "without a quorum, several may answer for an address; let the switch pass broadcasts between them",
    )


def interface_condition(
    state: ClusterState, own: Reach, peers: Sequence[Reach], faults: Mapping[str, Place]
) -> Condition:
    """Return what keeps floating addresses from working on their interfaces. `faults` are this machine's findings."""
    for line, place in sorted(faults.items(), key=lambda fault: fault[1].may_work):
        return replace(ADDRESS_NETWORK, severity=Severity.WARNING if place.may_work else Severity.PROBLEM).because(line)
    for number, links in enumerate(own.links):
        if links.working and any(links < (peer.links_of(number) or links) for peer in peers):
            name = state.shared.floating[number].name
            return ADDRESS_NETWORK.because(f"it lacks a subnet in which others serve the floating address {name}")
    return ADDRESS_NETWORK


def untested_condition(error: str) -> Condition:
    """Return the problem that this error keeps a holder from testing its addresses."""
    return UNTESTED.because("the probes that test its floating addresses cannot run" if error else "", error)


def failed_here_condition(state: ClusterState, own: Reach, peers: Sequence[Reach], held: Container[str]) -> Condition:
    """Return the condition that addresses which have left would fail here again, unless they fail everywhere."""
    failures = {
        name: failure
        for failure in own.failures
        if (name := state.shared.floating[failure.number].name) not in held
        if not all(peer.failure_of(failure.number) for peer in peers)
    }
    if not failures:
        return ADDRESS_FAILED
    is_old = all(failure.is_old for failure in failures.values())
    of_source = next(iter(failures.values())).of_source
    return replace(ADDRESS_FAILED, severity=Severity.WARNING if is_old else Severity.PROBLEM).because(
        f"the floating address {join_some(list(failures), NAMED_MAX)} did not work here, so a failover may fail too",
        "no server answered its source" if of_source else "no neighbour answered it",
    )


def trial_condition(state: ClusterState, own: Reach, unconfirmed: Container[str]) -> Condition:
    """Return the problem that an address is back where it has failed, and that nothing shows it to work this time."""
    names = (state.shared.floating[failure.number].name for failure in own.failures if not failure.of_source)
    on_trial = [name for name in names if name in unconfirmed]
    message = f"the floating address {join_some(on_trial, NAMED_MAX)} did not work here, and is being tried again"
    return PUBLIC_ADDRESS.because(
        message if on_trial else "", "no probe or client has confirmed it yet", subject="trial"
    )


def servers_condition(own: Reach, peers: Sequence[Reach]) -> Condition:
    """Return the problem that some servers answer only other load balancers. The tracker reports if none answers."""
    misses_some = Shortfalls.of(own, peers).servers and own.any_server.most
    message = "it reaches fewer servers than another load balancer" if misses_some else ""
    return SERVER_REACH.because(message, "gale-ctl node list shows whose checks they pass", subject="some")


def address_conditions(
    state: ClusterState, sides: Mapping[Side, SideCheck], peers: Sequence[Reach]
) -> Iterator[Condition]:
    """Yield the conditions of the addresses that are held here. One without a message does not hold."""
    for kind in (PUBLIC_ADDRESS, SOURCE_ADDRESS):
        failing = [
            side for side, check in sides.items() if check.is_suspect and side.is_source == (kind is SOURCE_ADDRESS)
        ]
        target = sides[failing[0]].ignoring or sides[failing[0]].pinged if failing else None
        ips = join_some([side.ip for side in failing], NAMED_MAX)
        if target is None:
            yield kind
        elif kind is PUBLIC_ADDRESS:
            message = f"{target.address} answers this machine's own address, but not the floating address {ips}"
            yield kind.because(message, "a switch or a provider may filter that address, or route it elsewhere")
        else:
            numbers = [n for n, address in enumerate(state.shared.floating) if address.name == failing[0].name]
            failures = (peer.failure_of(number) for peer in peers for number in numbers)
            cause = "the network may filter that address at this machine's port, or all servers may block it"
            if any(failure and failure.of_source for failure in failures):
                cause = "it has failed on another load balancer too, so the network or the servers' firewalls block it"
            yield kind.because(f"servers answer this machine's own address, but not the floating source {ips}", cause)
    ignored = sorted({side.ip for side, check in sides.items() if check.is_ignored and not check.is_suspect})
    message = f"probes from {join_some(ignored, NAMED_MAX)} get no answer, although some clients are served"
    yield PROBES_IGNORED.because(
        message if ignored else "", "gale cannot tell whether the address works for all of them"
    )
