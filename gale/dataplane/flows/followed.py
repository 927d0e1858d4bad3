"""Reads the state of the connections that the packet path has picked (bpf/nat/followed_connections.c)."""

import socket
import struct
from collections.abc import Callable, Container, Mapping
from itertools import compress, count
from typing import Any

from gale.core.flows.outcomes import SETTLED_S, Connection
from gale.core.steps import Steps
from gale.dataplane.counters import KINDS
from gale.dataplane.flows.entry_state import VERSION_SHIFT, flags, flags_of, handshake_ack
from gale.dataplane.flows.table import idle_seconds
from gale.dataplane.listening.directory import Directory
from gale.linux.bpf import jiffies
from gale.linux.bpf.bpf_map import BpfMap

# These mirror bpf/nat/handshake_counters.h.
_ENTRY = struct.Struct("=4I3H2B8x")
_WORDS = _ENTRY.size // 4
_SYN_REFUSED, _SYN_IGNORED, _CONNECTION_RESET = 1, 2, 3
_FOLLOWED_PER_S = 32

BUDGET_PER_S = 256  # Members have fewer of their connections followed while all together would exceed this.
HANDSHAKE_S = 0.05  # A younger connection is left for the next round, because its entries may be changing.


class FollowedConnections:
    """FollowedConnections gives access to the table `followed` of one set of maps. Call `read`, and then `keep`."""

    def __init__(self, maps: Mapping[str, BpfMap], directory: Callable[[], Directory]) -> None:
        self._maps = maps
        self._directory = directory
        self._ages_s: dict[int, float] = {}  # by the slots that were read last

    def read(self) -> Steps[dict[tuple[str, str], list[Connection]]]:
        """Return the connections by the name of their service and by their entry of KINDS."""
        table, now = bytes(self._maps["globals"].field("followed")), jiffies.now()
        services, found = self._directory().services, dict[tuple[str, str], list[Connection]]()
        self._ages_s = {}
        for slot in compress(count(), memoryview(table).cast("I")[::_WORDS].tolist()):
            _, started, sequence, index, version, kind, node, is_repeated, error = _ENTRY.unpack_from(
                table, slot * _ENTRY.size
            )
            age_s = idle_seconds(started, now)
            if age_s < HANDSHAKE_S:
                continue
            connection = Connection(slot, node, age_s, bool(is_repeated), error == _SYN_REFUSED)
            # The numbers are read first, so an unchanged version proves that they are this connection's.
            numbers, path = self._maps["sequences"][index], self._maps["returns"][index]
            if path.word >> VERSION_SHIFT & 0x1FFF != version or not flags_of(path.word) & flags()["used"]:
                connection = connection._replace(is_forgotten=error != _SYN_IGNORED)
            elif flags_of(path.word) & (flags()["answered"] | flags()["established"]):
                first = socket.ntohl(sequence) + 1
                connection = _accepted(connection, path, numbers, first, started, error == _CONNECTION_RESET)
            service, kind = divmod(kind, len(KINDS))
            if service < len(services):
                found.setdefault((services[service], KINDS[kind]), []).append(connection)
            self._ages_s[slot] = age_s
            yield
        return found

    def keep(self, judged: Container[int], further: Container[int], busy_members: int) -> None:
        """Free the entries that are no longer needed, and adapt the rate to the number of members with new flows."""
        shared = self._maps["globals"]
        words = shared.field("followed").cast("I")
        is_crowded = len(self._ages_s) > 0.75 * len(words) / _WORDS
        for slot, age_s in self._ages_s.items():
            is_needed = slot in further if slot in judged else age_s < SETTLED_S
            if not is_needed or (is_crowded and age_s > 4 * SETTLED_S):
                words[slot * _WORDS] = 0
        excess = (busy_members * _FOLLOWED_PER_S - 1) // BUDGET_PER_S
        shared.field("fewer_followed").cast("Q")[0] = min(max(0, excess).bit_length(), _FOLLOWED_PER_S.bit_length() - 1)


def _accepted(connection: Connection, path: Any, numbers: Any, first: int, started: int, was_reset: bool) -> Connection:
    """Describe a connection whose server has sent its SYN/ACK. A FIN takes a sequence number, like a byte of data."""
    has = {name: bool(flags_of(path.word) & bit) for name, bit in flags().items()}
    # NODE_FIRST without NODE_FIN has another meaning, but only in the copies of other load balancers' flows.
    by_server = was_reset or has["node_first"]
    sent = _distance(handshake_ack(path), numbers.next) - (has["node_fin"] or has["ended"])
    received = _distance(first, numbers.awaited) - has["client_fin"]
    lasted_s = idle_seconds(started, path.word & 0xFFFFFFFF)
    # A client whose data is lost on the path keeps retransmitting it, and its FIN is not acknowledged either.
    is_lost = not (by_server or has["ended"]) and (received < 0 if has["client_fin"] else lasted_s >= 1)
    return connection._replace(
        is_accepted=True,
        is_established=has["established"],
        lasted_s=lasted_s,
        has_request=received > 0 or is_lost,
        has_answer=sent > 0,
        closed_by="server" if by_server else "client" if has["client_fin"] or has["ended"] else "",
        is_half_closed=not has["ended"],
    )


def _distance(start: int, end: int) -> int:
    """Return how far a sequence number lies after another one. It is negative if it lies before."""
    return (end - start + 2**31) % 2**32 - 2**31
