"""Writes the services' connection limits into the map `limits`, and reads what they count (bpf/limits/limits.h)."""

import socket
import struct
from collections import Counter
from collections.abc import Iterator, Mapping

from gale.core.config.limits import CLIENT_PREFIX6, Limits
from gale.core.steps import Steps
from gale.dataplane.counters import KINDS, run_on_flows
from gale.dataplane.encoding.jiffies import JIFFIES_MODULUS, age
from gale.dataplane.programs.program import SERVICES, SETTLE_PROGRAM, Program
from gale.linux.bpf import headers, jiffies

LIMIT_OF_VERDICT = {
    "members_full": "max_connections",
    "client_full": "client_max_connections",
    "client_too_fast": "client_max_rate",
}
TRUSTED_S = 60
"""The packet path enforces the limits of open connections for this long after a scan. Connections that time out would
otherwise fill them while gale-lb is stopped."""

_LINE, _ENTRY, _RATE_UNITS = 64, 16, 65_536
_REFUSALS_AT = SERVICES * _LINE
_MEMBERS_AT = _REFUSALS_AT + 256 * _LINE
_MEMBER_BITS = 14
_RULES = struct.Struct("=3Q4I")  # These are the first fields of `struct service_limits`.
_COUNTED_UNTIL, _ABANDONED, _IGNORES_HANDSHAKES, _PEERS = 9, 12, 13, 14  # These fields are at these 32-bit words.
_KEY, _MAXIMUM = 2, 3  # These are such positions in `struct member_limit`.
_REFUSAL = struct.Struct("=8sIHH")


class LimitTables:
    """LimitTables maintains the limits of one set of programs. If those were loaded without limits, it has none."""

    def __init__(self, program: Program) -> None:
        self._program = program
        self._is_loaded = bool(program.load_constants["LIMITING"])
        self._memory = memoryview(program.maps["limits"].mmap() if self._is_loaded else bytearray())
        self._words = self._memory.cast("I")
        self.services: dict[str, tuple[int, Limits]] = {}
        """This has the number and the limits of each limited service."""
        self._maxima: dict[str, Mapping[int, int]] = {}
        self._members: dict[int, dict[int, int]] = {}  # by service number and node, the first word of its entry
        self._refused = Counter[tuple[int, str]]()  # the kernel's counters at the last reading

    @property
    def counts_open(self) -> bool:
        return any(limits.counts_open for _, limits in self.services.values())

    @property
    def left_out(self) -> int:
        """Return how many members have found no entry, so that their maximum does not apply."""
        wanted = sum(len(self._maxima.get(name, ())) for name in self.services)
        return wanted - sum(map(len, self._members.values()))

    def set_services(self, limits: Mapping[str, Limits], numbers: Mapping[str, int]) -> None:
        """Replace the limits of all services. New ones apply at once, to counts that are too low until a scan."""
        before = self.services
        self.services = {name: (numbers[name], own) for name, own in limits.items() if self._is_loaded}
        for number in dict(before.values()).keys() - dict(self.services.values()).keys():
            self._memory[number * _LINE : (number + 1) * _LINE] = bytes(_LINE)
            self._write_members(number, {})
        for name, (number, own) in self.services.items() - before.items():
            interval = own.burst and max(1, jiffies.per_second() * _RATE_UNITS * own.period_ms // 1_000 // own.burst)
            rate, digest = (interval, interval * own.burst), own.exempt.digest if own.exempt else 0
            values = _RULES.pack(
                digest, *rate, own.client_connections, own.is_enforced, own.has_maxima, _trusted_until()
            )
            self._memory[number * _LINE : number * _LINE + len(values)] = values
            self._write_members(number, self._maxima.get(name, {}))

    def set_maxima(self, service: str, maxima: Mapping[int, int]) -> None:
        """Replace the maximum of each member of a service, by the member's number."""
        self._maxima[service] = maxima
        if service in self.services:
            self._write_members(self.services[service][0], maxima)
        if not maxima:
            del self._maxima[service]

    def set_peers(self, service: str, peers: int) -> None:
        """Say how many other load balancers take new connections of a limited service."""
        self._words[self.services[service][0] * _LINE // 4 + _PEERS] = peers

    def _write_members(self, service: int, maxima: Mapping[int, int]) -> None:
        words, entries = self._words, self._members.setdefault(service, {})
        for node in entries.keys() - maxima.keys():
            words[entries.pop(node) + _KEY] = 0  # The next scan takes its flows out of the count.
        for node, maximum in maxima.items():
            key = service << 16 | node
            line = _MEMBERS_AT + (key * 0x9E3779B1 % (1 << 32) >> 32 - _MEMBER_BITS) * _LINE
            free = (first for first in range(line // 4, (line + _LINE) // 4, _ENTRY // 4) if not words[first + _KEY])
            if first := entries.get(node) or next(free, 0):
                entries[node], words[first + _MAXIMUM], words[first + _KEY] = first, maximum, key

    def settle(self) -> Steps[None]:
        """Let the kernel correct the counts of open flows, and decide from its scan which services are flooded."""
        if SETTLE_PROGRAM not in self._program.fds:
            return
        words, scanned = self._words, self.services
        for number, _ in scanned.values():
            words[number * _LINE // 4 + _ABANDONED] = 0
        yield from run_on_flows(self._program, SETTLE_PROGRAM)
        for name, (number, _) in scanned.items() & self.services.items():
            first, places = number * _LINE // 4, sum(self._maxima.get(name, {}).values())
            # Each abandoned handshake of the last ten seconds adds 4. This many hold about a twelfth of the places.
            words[first + _IGNORES_HANDSHAKES] = words[first + _ABANDONED] >= 2 * places > 0
            words[first + _COUNTED_UNTIL] = _trusted_until()

    def members(self, service: str) -> dict[int, tuple[int, int]]:
        """Return the open flows and the maximum of each member that has one, by its number."""
        signed = self._memory.cast("i")
        entries = self._members.get(self.services[service][0], {})
        return {node: (max(0, signed[first]), self._words[first + _MAXIMUM]) for node, first in entries.items()}

    def take_refused(self, service: str) -> dict[str, int]:
        """Return how many attempts each limit of a service has refused or reported since the last call."""
        table, number = self._program.maps["handshake_counters"], self.services[service][0]
        if (index := number * len(KINDS)) >= table.max_entries:
            return {}
        counts = dict(zip((name for name, *_ in table.Leaf._fields_), table.totals([index])[index], strict=True))
        taken = {}
        for verdict, limit in LIMIT_OF_VERDICT.items():
            if added := (counts[verdict] - self._refused[number, verdict]) % (1 << 32):
                taken[limit], self._refused[number, verdict] = added, counts[verdict]
        return taken

    def opened(self, service: str) -> int:
        """Return a number that grows with each connection that a limited service admits."""
        return sum(
            flows for *_, flows in self._program.maps["service_traffic"].totals([self.services[service][0]]).values()
        )

    def refusals(self, within_s: float) -> Iterator[tuple[str, str, str]]:
        """Yield the service, the limit and the client of the refusals that are recorded for the last seconds."""
        names = {number: name for name, (number, _) in self.services.items()}
        now, most, verdicts = jiffies.now(), jiffies.ticks(within_s), headers.verdicts()
        for client, time, service, verdict in _REFUSAL.iter_unpack(bytes(self._memory[_REFUSALS_AT:_MEMBERS_AT])):
            if verdict and service in names and age(time, now) < most:
                yield names[service], LIMIT_OF_VERDICT[verdicts[verdict].name], _client(client)


def _trusted_until() -> int:
    return (jiffies.now() + jiffies.ticks(TRUSTED_S)) % JIFFIES_MODULUS or 1


def _client(key: bytes) -> str:
    """Undo client_key() of bpf/limits/limits.h."""
    if key.startswith(b"\0\0\xff\xff"):
        return socket.inet_ntoa(key[4:])
    return f"{socket.inet_ntop(socket.AF_INET6, key + bytes(8))}/{CLIENT_PREFIX6}"
