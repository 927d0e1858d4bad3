"""Reads what became of the new flows of services (bpf/handshake_counters.c)."""

from collections import Counter
from collections.abc import Mapping

from gale.core.unanswered import HandshakeCounts
from gale.linux.bpf.bpf_map import BpfMap

KINDS = ("TCP over IPv4", "TCP over IPv6", "UDP over IPv4", "UDP over IPv6")


class HandshakeCounters:
    def __init__(self, maps: Mapping[str, BpfMap]) -> None:
        self._maps = maps
        self._before: dict[int, Counter[str]] = {}
        self._fingerprints: dict[int, tuple[int, ...]] = {}  # of each service's counters at the last two calls

    def take(self, service: int) -> dict[str, HandshakeCounts]:
        """Kind -> counts since the last call. Empty for an idle service, which costs little."""
        table, first = self._maps["handshake_counters"], service * len(KINDS)
        before, fingerprint = self._fingerprints.get(service, ()), hash(table.read(first, len(KINDS)))
        if before == (fingerprint, fingerprint):  # twice: a SYN's later packets may come in the next second
            return {}
        self._fingerprints[service] = (*before[-1:], fingerprint)
        names = [name for name, *_ in table.Leaf._fields_]
        packets, *_, flows = self._maps["service_traffic"].totals([service])[service]
        taken: dict[str, HandshakeCounts] = {}
        for place, words in table.totals(range(first, first + len(KINDS))).items():
            if any(words):
                now = Counter(dict(zip(names, words, strict=True), later=packets - flows))
                taken[KINDS[place - first]] = now - self._before.get(place, Counter())
                self._before[place] = now
        return taken
