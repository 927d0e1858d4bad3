"""Finds out whether a floating address works on its holder. A lease says nothing about that.

The holder probes a neighbour from each public address, and a server from each source. After a probe without an answer,
it tries several, and sends each a control probe from the machine's own address. An address fails only if controls are
answered while it is not. If both go unanswered, the fault lies with the link or with those who were asked.

A client that completes a handshake outweighs the probes of a public address. Those are then ignored until one passes,
or until clients stay away for much longer than they ever have. A handshake says nothing about the source, because gale
itself completes those of spliced connections.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from gale.core.checks.data_paths import OwnSources, nat_sources, tcp_check
from gale.core.checks.tally import CheckTarget
from gale.core.evidence.witnesses import in_turn
from gale.core.floating.reach import PROBE_ROUND_MS, ROUNDS, Failure, Reach, Witness
from gale.core.host_port import host_of
from gale.core.services.service import ip_version
from gale.core.state import ClusterState, Phase

RETRY_MS = 300_000
"""If an address works nowhere, a load balancer gets another attempt this long after its last failure."""
CLIENT_EVIDENCE_MS = 15_000
UNUSUAL_PAUSE = 4  # A pause between clients is suspicious if it is so many times longer than any before.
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
    has_clients: bool = False  # The pause since the last client is shorter than CLIENT_EVIDENCE_MS.
    turn: int = 0  # This counts the searches, so that each one tries other targets.
    skipped: int = 0  # the rounds in a row in which its probes could not run
    probed_ms: int = 0

    @property
    def fails(self) -> bool:
        """Return whether the address has failed. The first round of a failure has no control, and is not counted."""
        return self.failures >= ROUNDS - 1 and not self.is_disproved

    @property
    def is_suspect(self) -> bool:
        """Return whether its probes fail and no recent client speaks for it, even if that is too little for a move."""
        return self.fails or (self.failures >= ROUNDS and not self.has_clients)

    def to_probe(self, choices: Sequence[Target]) -> list[Target]:
        """Return this round's targets. They need control probes unless one is `answering`."""
        if self.answering and self.answering in choices:
            return [self.answering]
        again = [self.ignoring] if self.ignoring and self.ignoring in choices else choices[:1]
        self.turn += 1
        return list(dict.fromkeys((*again, *in_turn(choices, self.turn))))

    def record(self, results: Mapping[Target, Results], now_ms: int) -> None:
        """Take a round's results. A few rounds in which the probes did not run change nothing."""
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


@dataclass(slots=True)
class _Arrivals:
    """_Arrivals measures the pauses between the clients of one address, in rounds during which it is held here."""

    pause: int = 0
    had_client: bool = False
    longest: int = 0  # It is 0 until there has been a second client.

    def add_round(self, has_client: bool) -> None:
        self.pause += 1
        if has_client:
            self.longest = max(self.longest, self.pause) if self.had_client else 0
            self.had_client, self.pause = True, 0

    @property
    def have_stopped(self) -> bool:
        return self.pause > UNUSUAL_PAUSE * self.longest > 0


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
        self._served_ms: dict[str, int] = {}
        self._arrivals = defaultdict[Side, _Arrivals](_Arrivals)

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
        self._served_ms = {name: at_ms for name, at_ms in self._served_ms.items() if name in kept}

        def urgency(side: Side) -> tuple[bool, int]:
            return not 0 < self.sides[side].failures < ROUNDS, self.sides[side].probed_ms

        return sorted(self.sides, key=urgency)[:CHECKS_PER_ROUND]

    def note_clients(self, handshakes: Mapping[tuple[str, int], int], now_ms: int) -> bool:
        """Take the counters of each address and IP version, and return whether a client has been served since."""
        before, self._handshakes = self._handshakes, handshakes
        served = {key for key, count in handshakes.items() if before is not None and count != before.get(key, 0)}
        self._served_ms.update((name, now_ms) for name, _ in served)
        for side, check in self.sides.items():
            if not side.is_source:
                arrivals = self._arrivals[side]
                arrivals.add_round((side.name, ip_version(side.ip)) in served)
                check.is_disproved |= check.failures > 1 and not arrivals.pause
                check.is_disproved &= not arrivals.have_stopped
                check.has_clients = arrivals.pause * PROBE_ROUND_MS < CLIENT_EVIDENCE_MS
        return bool(served)

    def review(self, state: ClusterState, peers: Mapping[str, Reach], now_ms: int) -> None:
        """Remember the failures of this round, and forget those that are over."""
        for side, check in self.sides.items():
            known = self._failed.get(side.name)
            if check.fails:
                first_ms = known.first_ms if known and now_ms - known.last_ms < RETRY_MS else now_ms
                self._failed[side.name] = _Remembered(side, self._assignments[side.name], first_ms, now_ms)
            elif known and known.side == side and (check.answering or check.is_disproved):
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
                age_s, is_old = (now_ms - known.first_ms) // 1_000, now_ms - known.last_ms >= RETRY_MS
                yield Failure(number, known.side.is_source, known.assignment, 0 if is_old else age_s, is_old)

    @property
    def source_works(self) -> bool:
        """Return whether a server answers a floating source, which outweighs the silence of all checks."""
        return any(side.is_source and check.answering for side, check in self.sides.items())

    def evidence(self, name: str, now_ms: int) -> str:
        """Return what shows that clients can reach an address that is held here, or nothing."""
        public = {side.ip for side in self.sides if side.name == name and not side.is_source}
        checks = [check for side, check in self.sides.items() if side.ip in public]
        if name in self._served_ms and now_ms - self._served_ms[name] < CLIENT_EVIDENCE_MS:
            return "" if any(check.fails for check in checks) else "clients connect"
        return next((f"{check.answering.address} answers its probes" for check in checks if check.answering), "")


def _sides(state: ClusterState, names: Collection[str]) -> Iterator[Side]:
    for address in state.shared.floating:
        if address.name in names:
            in_use = (ip for ip, parent in state.shared.ranged.items() if parent is address)
            public = () if address.routed else address.public or filter(None, [next(in_use, "")])
            yield from (Side(address.name, ip, False) for ip in public)
            yield from (Side(address.name, ip, True) for ip in address.source)


def servers_to_probe(state: ClusterState, side: Side) -> list[CheckTarget]:
    """Return some servers to which clients' TCP connections go from this source, with those in use first.

    Servers on the load balancers' own machines are left out, because a local one proves nothing about the network.
    """
    shared, version = state.shared, ip_version(side.ip)
    own = {host_of(name) for name in state.load_balancers}
    found: dict[CheckTarget, bool] = {}
    for service in shared.services:
        is_nat = service.mode == "l4" and "tcp" in service.protocols
        if is_nat and side.ip in nat_sources(shared, service, OwnSources("", held=(side.name,))):
            for member in state.members_of(service):
                node = member.node
                is_remote = node and node.info.address not in own and node.phase not in (Phase.LEFT, Phase.BANNED)
                if node and is_remote and (address := node.info.address_for(version)):
                    found[CheckTarget(address, tcp_check(member.port), side.ip)] = member.state == "routing"
        if len(found) >= SERVERS_MAX:
            break
    return sorted(found, key=lambda target: not found[target])[:SERVERS_MAX]
