"""Reads what the packet path records about the public network (bpf/failover/evidence.c)."""

import struct
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager

from gale.core.config.shared_config import FloatingAddress
from gale.dataplane.encoding.address import packed, unpacked
from gale.dataplane.listening.local_addresses import mac_number
from gale.errors import DataplaneError
from gale.linux.bpf.bpf_map import BpfMap

_ASKER = struct.Struct("=16sQQ")  # struct asker in bpf/failover/evidence.h
_PROBE = struct.Struct("=16s16s4sIQ")  # struct probe
_IN_USE_AT = 36
_SAMPLED_REPLIES = 255  # About this many packets fit into the buffer of a packet socket.


class Evidence:
    """Evidence gives access to the records of one set of programs."""

    def __init__(self, floating: Sequence[FloatingAddress], maps: Mapping[str, BpfMap]) -> None:
        self._maps = maps
        self._served_at = {
            (address.name, version): 2 * number + (version == 6)
            for number, address in enumerate(floating, 1)
            for version in (4, 6)
        }
        self._served_counts = Counter[tuple[str, int]]()

    @property
    def _askers(self) -> memoryview:
        return self._maps["globals"].field("askers")

    @property
    def _probes(self) -> memoryview:
        return self._maps["globals"].field("probes")

    @property
    def _served(self) -> memoryview:
        return self._maps["globals"].field("served")

    def inherit(self, replaced: "Evidence") -> None:
        """Continue with the records of the programs that have forwarded until now."""
        self._served_counts.update(replaced.served_clients())
        for start in range(0, len(self._askers), _ASKER.size):
            entry = slice(start, start + _ASKER.size)
            if not any(self._askers[entry]):
                self._askers[entry] = replaced._askers[entry]

    def served_clients(self) -> dict[tuple[str, int], int]:
        """Return, for each address and IP version, how many calls have found that a client had been served."""
        for key, index in self._served_at.items():
            if self._served[index]:
                self._served[index] = 0
                self._served_counts[key] += 1
        return {key: self._served_counts[key] for key in self._served_at}

    def sample_replies(self, sources: Iterable[str]) -> None:
        """Make the next replies from these addresses pass TC, where a packet socket can see them."""
        wanted = self._maps["globals"].field("wanted_samples")
        for source in sources:
            wanted[(2 * int.from_bytes(packed(source)) + (":" in source)) % len(wanted)] = _SAMPLED_REPLIES

    def askers(self) -> Iterator[str]:
        """Yield the neighbours that have asked for a public floating address, the most recent one first."""
        entries = ((seen, address, mac) for address, mac, seen in _ASKER.iter_unpack(bytes(self._askers)) if seen)
        for _, address, mac in sorted(entries, reverse=True):
            # A machine may have asked before it became known as a load balancer.
            if self._maps["load_balancers"].lookup(mac) is None and not self._is_floating(address):
                yield unpacked(address)

    def is_load_balancer(self, mac: bytes) -> bool:
        return self._maps["load_balancers"].lookup(mac_number(mac)) is not None

    def _is_floating(self, address: bytes) -> bool:
        return self._maps["floating_addresses"].lookup(address) is not None

    @contextmanager
    def expecting_reply(self, neighbour: str, source: str, echo: bytes) -> Iterator[Callable[[], bytes]]:
        """Have the packet path watch for the reply to a probe. Raises DataplaneError if too many are under way.

        `echo` has a ping's identifier and sequence number, and is empty for other probes. The provided function returns
        the neighbour's MAC address once it has replied, and no bytes until then.
        """
        starts = range(0, len(self._probes), _PROBE.size)
        start = next((start for start in starts if not self._probes[start + _IN_USE_AT]), None)
        if start is None:
            raise DataplaneError(f"{neighbour} cannot be probed: at most {len(starts)} probes can run at a time")

        def replied_from() -> bytes:
            *_, mac = _PROBE.unpack_from(self._probes, start)
            return struct.pack("=IH", mac >> 16, mac & 0xFFFF) if mac else b""

        _PROBE.pack_into(self._probes, start, packed(neighbour), packed(source), echo, False, 0)
        self._probes[start + _IN_USE_AT] = True
        try:
            yield replied_from
        finally:
            self._probes[start + _IN_USE_AT] = False
