"""Decides whether all new flows of a service go unanswered, and names the likeliest cause.

The evidence comes from clients' packets, which anybody can forge. The result is therefore only shown to operators, and
never changes how traffic is forwarded.
"""

from collections import Counter, deque
from collections.abc import Mapping, Sequence
from itertools import takewhile

from gale.core.shared_config import Service

HandshakeCounts = Mapping[str, int]
"""HandshakeCounts says what happened to the new flows of one IP version and protocol.

bpf/nat/handshake_counters.h defines the names. In addition, "later" counts the service's packets that started no flow.
"""

KEPT_S = 15  # After this long without new flows, nothing is known about a service.
LASTING_S = 5  # A fault is reported only this long after the first unanswered flow.
REPLY_TIMEOUT_S = 2  # A flow counts as unanswered only after this time.
FLOWS_MIN = 3
UNCONFIRMED_MIN = 6  # Port scanners complete no handshake either.
REPEATED_SHARE = 0.8
ANSWERING_PORTS = frozenset({53, 88, 123, 443, 853, 1812, 3478})
"""These UDP ports always reply: DNS, Kerberos, NTP, QUIC, RADIUS and STUN.

A UDP service on any other port is expected to reply only after it has been seen to do so.
"""

COUNTED_CAUSES = {
    "no_node": "it has no healthy node: gale-ctl node list shows why",
    "no_neighbour": "this machine has no route to its nodes, or they do not answer ARP: see gale-ctl node show",
    "not_on_link": "its nodes are behind a router, which mode l2 cannot pass: use l3 or l4",
    "no_address6": "its nodes have no IPv6 address: give them one",
    "no_port": "the source ports towards its nodes are used up: add nodes",
    "no_room": "the flow table is full: raise forwarding.flows",
    "refused": "its nodes refuse them: nothing listens on its target port there",
}
"""The packet path counts these causes directly, so they are certain."""

# These counters cannot tell where a packet is lost. Only the probes of data paths can point at one node's firewall.
_SILENT = "they are down, or packets from or to this load balancer's source address are lost on the way"
_REPLIES_LOST = (
    "nodes answer, so the return path to clients is likely wrong: check this machine's routes and its routers"
)
_DSR_REPLIES_LOST = (
    "they go to the nodes, which likely lack the service's address or drop them (as rp_filter does), or their"
    " replies are filtered as forged"
)


class HandshakeHistory:
    """A HandshakeHistory holds a service's recent handshake counters for one IP version and protocol."""

    def __init__(self) -> None:
        self._seconds = deque[Counter[str]](maxlen=KEPT_S)  # The newest second comes first.
        self._begun = self._answered = 0
        self._two_way = False

    def add(self, second: HandshakeCounts) -> None:
        """Add the counters of one more second."""
        counted = Counter(second)
        self._seconds.appendleft(counted)
        self._begun += counted["begun"]
        self._answered += counted["answered"]
        if counted["answered"]:  # An occasional reply does not turn a one-way service into a two-way service.
            self._two_way |= self._answered >= FLOWS_MIN and 2 * self._answered >= self._begun

    def cause(self, service: Service, udp: bool) -> str:
        """Return the likeliest cause. It is empty if some flow is answered, or if too little is known."""
        if not any(self._seconds):
            return ""
        direct = service.mode != "l4"
        if _persists(self._since("later" if direct and udp else "begun"), "dropped"):
            last = next(second for second in self._seconds if second["dropped"])
            return max(COUNTED_CAUSES, key=last.__getitem__)
        if not direct and _persists(unanswered := self._since("answered"), "begun"):
            if udp:
                return "silent_udp" if self._two_way or service.port in ANSWERING_PORTS else ""
            if not any(second["refused"] for second in unanswered):
                return "silent"
            return "" if service.ports else "refused"  # It is normal that most ports of a range are closed.
        return "" if udp else self._client_side_cause(direct)

    def _client_side_cause(self, direct: bool) -> str:
        """Return a cause if the clients do not seem to receive the replies of the nodes.

        A client that gets no reply retransmits its SYN after a second. A flood of forged SYNs usually has no
        retransmissions.
        """
        unconfirmed = self._since("later" if direct else "confirmed")
        if _persists(unconfirmed, "begun") and any(second["repeated"] for second in unconfirmed):
            return "unheard"
        if _persists(unconfirmed, "begun", UNCONFIRMED_MIN):
            return "unconfirmed"
        # In l2 and l3, packets of older connections look like confirmations.
        recent = list(self._seconds)[: LASTING_S + 1]
        watched = sum(second["watched"] for second in recent[1:])
        repeated = sum(second["repeated"] for second in recent[:-1])
        return "unheard" if direct and _persists(recent, "repeated") and repeated >= REPEATED_SHARE * watched else ""

    def _since(self, success: str) -> list[Counter[str]]:
        """Return the most recent seconds in which the counter `success` has stayed zero."""
        return list(takewhile(lambda second: not second[success], self._seconds))


def _persists(seconds: Sequence[Counter[str]], name: str, least: int = FLOWS_MIN) -> bool:
    """Return whether a counter started to rise long enough ago, often enough, and in more than a single burst."""
    counts = [second[name] for second in seconds]
    return any(counts[LASTING_S - 1 :]) and sum(counts[REPLY_TIMEOUT_S:]) >= least and sum(map(bool, counts)) > 1


def describe_cause(cause: str, service: Service, obstacle: str = "") -> str:
    """Return the explanation of a cause for operators. `obstacle` describes what may hide packets on this machine."""
    if obstacle and cause not in COUNTED_CAUSES:
        return f"their packets may not reach gale's programs: {obstacle}"
    unheard = _REPLIES_LOST if service.mode == "l4" else _DSR_REPLIES_LOST
    return {
        **COUNTED_CAUSES,
        "silent": f"nodes send nothing back: {_SILENT}",
        "silent_udp": f"nodes send nothing back: their program ignores these datagrams, {_SILENT}",
        "unheard": f"clients repeat their SYNs: {unheard}",
        "unconfirmed": f"no client continues after its SYN: unless the SYNs are forged, {unheard}",
    }[cause]
