"""Finds out whether a floating address works on its holder. A lease says nothing about that.

The holder probes a neighbour from each public address, and a server from each source. After a probe without an answer,
it tries several, and sends each a control probe from the machine's own address. An address fails only if controls are
answered while it is not. If both go unanswered, the fault lies with the link or with those who were asked.

A router also gets pings, which reveal IP filters and wrong routes. But it may limit or ignore them, so lost pings are
only reported. Each is followed at once by a control, which a rate limit would drop too.

An address that serves clients does not fail. After a handshake, the probes of a public address are ignored until one
passes. Other traffic (traffic.py) counts only for a while, and for the source only if it has come from remote servers.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import inf
from typing import NamedTuple

from gale.core.config.service import ip_version
from gale.core.floating.evidence.witnesses import in_turn
from gale.core.floating.reach import ROUNDS, Failure, Reach, Witness
from gale.core.health.checks.data_paths import OwnSources, nat_sources, tcp_check
from gale.core.health.checks.tally import CheckTarget
from gale.core.state.cluster_state import ClusterState, Phase
from gale.core.text.host_port import host_of

RETRY_MS = 300_000
"""If an address works nowhere, a load balancer gets another attempt this long after its last failure."""
LAPSE_MS = 3_600_000  # After this long, it also gets one if the holder is drained or its local check fails.
CLIENT_EVIDENCE_MS = 15_000
LOST_PINGS = 8  # So many in a row are reported, which is more than the usual burst of a rate limit.
CHECKS_PER_ROUND = 8  # With more addresses than that, those that work take turns.
SERVERS_MAX = 64  # A search considers so many servers.

Target = Witness | CheckTarget


class Side(NamedTuple):
    """A Side is one IP address of a floating address, facing either the clients or the servers."""

    name: str
    ip: str
    is_source: bool


class Results(NamedTuple):
    """Results say whether a target has answered the floating and the own address. None means that no probe ran."""

    floating: bool | None
    control: bool | None = None


@dataclass(slots=True)
class SideCheck:
    """A SideCheck is the evidence about one Side since the address arrived."""

    answering: Target | None = None  # It answered the last probe.
    ignoring: Target | None = None  # It answered only the control.
    failures: int = 0  # the rounds in a row in which that happened
    is_disproved: bool = False  # A client was served while the probes failed, so they are ignored.
    is_unanswered: bool = False  # The last ARP requests or SYNs got no answer.
    lost_pings: int = 0  # So many times in a row, the router `pinged` has answered only the control.
    pinged: Witness | None = None
    served_ms: float = -inf  # when TCP last showed that the public address works
    traffic_ms: float = -inf  # when clients last got answers while the probes failed
    is_sending: bool = False  # The last sample has packets from this IP address.
    rounds: int = 0
    turn: int = 0  # This counts the searches, so that each one tries other targets.
    skipped: int = 0  # the rounds in a row in which its probes could not run
    probed_ms: int = 0

    @property
    def fails(self) -> bool:
        """Return whether the address has failed. One that sends packets gets another round to show progress."""
        has_traffic = self.probed_ms - self.traffic_ms < CLIENT_EVIDENCE_MS
        return self.failures >= ROUNDS - 1 + self.is_sending and not (self.is_disproved or has_traffic)

    @property
    def is_ignored(self) -> bool:
        return self.failures >= ROUNDS or self.lost_pings >= LOST_PINGS

    @property
    def needs_traffic(self) -> bool:
        needs_proof = self.lost_pings > 1 and self.probed_ms - self.served_ms > CLIENT_EVIDENCE_MS / 3
        return needs_proof or (self.is_unanswered and not self.answering)

    @property
    def is_suspect(self) -> bool:
        """Return whether its probes fail and no recent client speaks for it, even if that is too little for a move."""
        return self.fails or (self.is_ignored and self.probed_ms - self.served_ms >= CLIENT_EVIDENCE_MS)

    def to_probe(self, choices: Sequence[Target]) -> list[Target]:
        """Return this round's targets. They need control probes unless one is `answering`."""
        if self.answering and self.answering in choices:
            return [self.answering]
        again = [self.ignoring] if self.ignoring and self.ignoring in choices else choices[:1]
        self.turn += 1
        return list(dict.fromkeys((*again, *in_turn(choices, self.turn))))

    def to_ping(self, target: Target) -> list[Witness]:
        """Return this round's ping, if one is due. They are rare, because others need the router's allowance too."""
        is_due = self.rounds % ROUNDS == 0 or self.is_unanswered or self.lost_pings
        self.pinged = target if isinstance(target, Witness) and target.is_router else None
        return [self.pinged._replace(by_ping=True)] if self.pinged and is_due else []

    def record(self, results: dict[Target, Results], now_ms: int) -> None:
        """Take a round's results. A few rounds in which the probes did not run change nothing."""
        self.rounds += 1
        ping = results.pop(self.pinged._replace(by_ping=True), None) if self.pinged else None
        self.is_unanswered = {result.floating for result in results.values()} - {None} == {False}
        self.lost_pings = self.lost_pings + 1 if ping == Results(floating=False, control=True) else 0
        if self.pinged and ping and ping.floating:
            results[self.pinged] = ping
        ran = {
            target: result
            for target, result in results.items()
            if result.floating or (result.floating is False and (self.answering or result.control is not None))
        }
        self.skipped = self.skipped + 1 if results and not ran else 0
        if 0 < self.skipped < ROUNDS:
            return
        self.probed_ms = now_ms
        self.answering = next((target for target, result in ran.items() if result.floating), None)
        ignoring = (target for target, result in ran.items() if result.control and not self.answering)
        self.ignoring = next(ignoring, None)
        self.failures = self.failures + 1 if self.ignoring else 0
        self.is_disproved &= not self.answering


class _Remembered(NamedTuple):
    """This says when an address has failed here first and last, and during which assignment it did so last."""

    side: Side
    assignment: int
    first_ms: int
    last_ms: int


class AddressChecks:
    """AddressChecks has the evidence about the addresses that are held here, and remembers those that have failed."""

    def __init__(self) -> None:
        self.sides: dict[Side, SideCheck] = {}
        self._disproved: dict[Side, bool] = {}  # This outlasts a move, or the same probes would cause the next one.
        self._assignments: dict[str, int] = {}
        self._failed: dict[str, _Remembered] = {}
        self._failing_elsewhere = set[tuple[str, str, bool]]()  # an address, its holder, and `Failure.of_source`
        self._handshakes: Mapping[tuple[str, int], int] | None = None

    def due(self, state: ClusterState, held: Collection[str]) -> list[Side]:
        """Follow the addresses that are held here, and return the sides to probe in this round."""
        before, self._assignments = self._assignments, {name: state.floating[name].index for name in held}
        kept = {name for name, _ in before.items() & self._assignments.items()}
        self._disproved.update((side, check.is_disproved) for side, check in self.sides.items())
        self.sides = {
            side: self.sides[side]
            if side.name in kept and side in self.sides
            else SideCheck(is_disproved=self._disproved.get(side, False))
            for side in _sides(state, held)
        }

        def urgency(side: Side) -> tuple[bool, int]:
            return not 0 < self.sides[side].failures < ROUNDS, self.sides[side].probed_ms

        return sorted(self.sides, key=urgency)[:CHECKS_PER_ROUND]

    def note_clients(
        self,
        state: ClusterState,
        handshakes: Mapping[tuple[str, int], int],
        traffic: Mapping[tuple[str, int], bool],
        now_ms: int,
    ) -> bool:
        """Take the counters of handshakes and the result of traffic.py. Return whether there was a handshake."""
        before, self._handshakes = self._handshakes, handshakes
        served = {key for key, count in handshakes.items() if before is not None and count != before.get(key, 0)}
        owners = state.shared.floating_by_address
        answered = (side for side, check in self.sides.items() if check.answering and not side.is_source)
        working = {(side.name, ip_version(side.ip)) for side in answered}
        for side, check in self.sides.items():
            key = side.name, ip_version(side.ip)
            senders = [(ip, port) for ip, port in traffic if ip in owners and (owners[ip].name, ip_version(ip)) == key]
            has_handshake = key in served
            if not (side.is_source or check.answering) and key in working:  # Its table's clients may all be another's.
                senders, has_handshake = [sender for sender in senders if sender[0] == side.ip], False
            if check.failures > 1 and any(not side.is_source or _is_remote(state, *sender) for sender in senders):
                check.traffic_ms = now_ms
            if not side.is_source and (has_handshake or any(traffic[sender] for sender in senders)):
                check.served_ms = now_ms
                check.is_disproved |= check.failures > 1 and has_handshake
        return bool(served)

    def review(self, state: ClusterState, peers: Mapping[str, Reach], now_ms: int) -> None:
        """Remember the failures of this round, and forget those that are over."""
        for side, check in self.sides.items():
            known = self._failed.get(side.name)
            if check.fails:
                first_ms = known.first_ms if known and now_ms - known.last_ms < RETRY_MS else now_ms
                self._failed[side.name] = _Remembered(side, self._assignments[side.name], first_ms, now_ms)
            elif known and known.side == side and (check.answering or check.is_disproved or check.is_ignored):
                del self._failed[side.name]
        # If the address has failed alike on another holder and recovers there, the cause was not this machine.
        before, self._failing_elsewhere = self._failing_elsewhere, set()
        for number, address in enumerate(state.shared.floating):
            floating = state.floating[address.name]
            if reach := peers.get(floating.holder):
                failure, known = reach.failure_of(number), self._failed.get(address.name)
                if failure and not failure.is_old:
                    self._failing_elsewhere.add((address.name, floating.holder, failure.of_source))
                elif known and not failure and (address.name, floating.holder, known.side.is_source) in before:
                    del self._failed[address.name]
        configured = set(_sides(state, self._failed))
        self._failed = {name: known for name, known in self._failed.items() if known.side in configured}

    def failures(self, state: ClusterState, now_ms: int) -> Iterator[Failure]:
        for number, address in enumerate(state.shared.floating):
            if known := self._failed.get(address.name):
                is_old, has_lapsed = now_ms - known.last_ms >= RETRY_MS, now_ms - known.last_ms >= LAPSE_MS
                age_s = 0 if is_old else (now_ms - known.first_ms) // 1_000
                yield Failure(number, known.side.is_source, known.assignment, age_s, is_old, has_lapsed)

    @property
    def source_works(self) -> bool:
        """Return whether a server answers a floating source, which outweighs the silence of all checks."""
        return any(side.is_source and check.answering for side, check in self.sides.items())

    def evidence(self, name: str, now_ms: int) -> str:
        """Return what shows that clients can reach an address that is held here, or nothing."""
        public = {side.ip for side in self.sides if side.name == name and not side.is_source}
        checks = [check for side, check in self.sides.items() if side.ip in public]
        if any(now_ms - check.served_ms < CLIENT_EVIDENCE_MS for check in checks):
            return "" if any(check.fails for check in checks) else "clients connect"
        answering = (check.answering for check in checks if check.answering and not check.lost_pings)
        return next((f"{target.address} answers its probes" for target in answering), "")


def _sides(state: ClusterState, names: Collection[str]) -> Iterator[Side]:
    for address in state.shared.floating:
        if address.name in names:
            in_use = (ip for ip, parent in state.shared.ranged.items() if parent is address)
            public = () if address.routed else address.public or filter(None, [next(in_use, "")])
            yield from (Side(address.name, ip, False) for ip in public)
            yield from (Side(address.name, ip, True) for ip in address.source)


def _is_remote(state: ClusterState, ip: str, port: int) -> bool:
    """Return whether answers from this address and port can only have come from servers on other machines."""
    own = {host_of(name) for name in state.load_balancers}
    there = (service for service in state.shared.services if ip in service.addresses or not service.addresses)
    services = (service for service in there if port in dict(service.all_ports()) and not service.bypass)
    servers = {member.node.info.address for service in services for member in state.members_of(service) if member.node}
    return bool(servers) and own.isdisjoint(servers)


def servers_to_probe(state: ClusterState, side: Side) -> list[CheckTarget]:
    """Return some servers to which clients' TCP connections go from this source, with those in use first.

    Servers on the load balancers' own machines are left out, because a local one proves nothing about the network.
    """
    shared, version = state.shared, ip_version(side.ip)
    own = {host_of(name) for name in state.load_balancers}
    found: dict[CheckTarget, bool] = {}
    for service in shared.services:
        is_nat = service.mode == "l4" and "tcp" in service.protocols and not service.bypass
        if is_nat and side.ip in nat_sources(shared, service, OwnSources("", held=(side.name,))):
            for member in state.members_of(service):
                node = member.node
                is_remote = node and node.info.address not in own and node.phase not in (Phase.LEFT, Phase.BANNED)
                if node and is_remote and (address := node.info.address_for(version)):
                    found[CheckTarget(address, tcp_check(member.port), side.ip)] = member.state == "routing"
        if len(found) >= SERVERS_MAX:
            break
    return sorted(found, key=lambda target: not found[target])[:SERVERS_MAX]
