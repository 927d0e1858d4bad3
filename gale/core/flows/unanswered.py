"""Decides from the packet counters whether a service loses new flows, and names the cause and the members.

A cause is reported once it has cost at least three flows, and more than 1 % of those of a service or of one member. A
flow that is lost to a shortage counts at once. Other failures also happen to healthy services, so they count only after
nothing has succeeded for five seconds.

The evidence comes from clients' packets, which anybody can forge. The result is therefore only shown to operators, and
never changes how traffic is forwarded.
"""

from collections import Counter, deque
from collections.abc import Collection, Mapping, Sequence
from itertools import islice, takewhile
from typing import NamedTuple

from gale.core.config.shared_config import Service

HandshakeCounts = Mapping[str, int]
"""HandshakeCounts says what happened to the new flows of one IP version and protocol.

bpf/nat/handshake_counters.h defines the names. In addition, "later" counts the service's packets that started no flow.
"""

KEPT_S = 15  # After this long without new flows, nothing is known about a service.
LASTING_S = 5  # A fault is reported only this long after the first unanswered flow.
REPLY_TIMEOUT_S = 2  # A flow counts as unanswered only after this time.
FLOWS_MIN = 3
LOST_SHARE, RECOVERED_SHARE = 0.01, 0.0025  # A report begins above the first share, and ends below the second.
SUSPECTS_MAX = 32  # At most this many members of a service are followed at once.
UNCONFIRMED_MIN = 6  # Port scanners complete no handshake either.
REPEATED_SHARE = 0.8
TFTP = 69
ANSWERING_PORTS = frozenset({53, TFTP, 88, 123, 443, 853, 1812, 3478})
"""These UDP ports always reply: DNS, TFTP, Kerberos, NTP, QUIC, RADIUS and STUN.

A UDP service on any other port is expected to reply only after it has been seen to do so.
"""

MORE_PORTS = (
    "add servers, add other addresses or ports of a server as members,"
    " or set a shorter idle_timeout if most flows are idle"
)
MORE_ROOM = "raise forwarding.flows, and restart gale-lb"
SHORTAGES = {
    "no_port": f"the source ports are used up: {MORE_PORTS} (once others have room, drain the full member for a while)",
    "no_room": f"the flow table is full: {MORE_ROOM}",
    "evicted": f"open flows are evicted, because the flow table is full: {MORE_ROOM}",
}
COUNTED_CAUSES = {
    **SHORTAGES,
    "no_node": "it has no healthy node: gale-ctl node list shows why",
    "no_neighbour": "this machine has no route to its nodes, or they do not answer ARP: see gale-ctl node show",
    "not_on_link": "its nodes are behind a router, which mode l2 cannot pass: use l3 or l4",
    "no_address6": "its nodes have no IPv6 address: give them one",
    "refused": "its nodes refuse them: nothing listens on its target port there",
}
"""The packet path counts these causes directly, so they are certain."""
_DROPS = [cause for cause in COUNTED_CAUSES if cause not in ("evicted", "refused")]
_EVIDENCE = dict.fromkeys(_DROPS, "dropped") | dict.fromkeys(("silent", "silent_udp", "refused"), "begun")
_EVIDENCE["unheard"] = "repeated"

# These counters cannot tell where a packet is lost. Only the probes of data paths can point at one node's firewall.
_SILENT = "they are down, or packets from or to this load balancer's source address are lost on the way"
_REPLIES_LOST = (
    "nodes answer, so the return path to clients is likely wrong: check this machine's routes and its routers"
)
_DSR_REPLIES_LOST = (
    "they go to the nodes, which likely lack the service's address or drop them (as rp_filter does), or their"
    " replies are filtered as forged"
)
_MEMBER_CAUSES = {
    "silent": "it counts as healthy, but answers no client: check its program, its firewall and its route to the"
    " source address, or drain it; a health check that sends a real request would take it out",
    "refused": "it counts as healthy, but refuses every client: check its target port and its firewall, or drain it",
    "unheard": "it counts as healthy, but its clients repeat their SYNs: check that it has the service's address and"
    " that its replies get out, or drain it",
}

Seconds = Sequence[Counter[str]]  # The newest second comes first.


class Loss(NamedTuple):
    """A Loss is the share of a service's recent flows that one cause has cost, with the numbers of the members."""

    cause: str
    share: float
    members: Collection[int] = ()


class HandshakeHistory:
    """A HandshakeHistory judges a service's recent handshake counters for one IP version and protocol."""

    def __init__(self, udp: bool) -> None:
        self.outage = ""  # This is the likeliest cause while no new flow at all is answered.
        self.losses: dict[str, Loss] = {}  # These are the shortages and the faults of single members, by cause.
        self.suspects: dict[int, deque[Counter[str]]] = {}  # These members have had failures.
        self._udp = udp
        self._seconds = deque[Counter[str]](maxlen=KEPT_S)
        self._begun = self._answered = 0
        self._two_way = False

    @property
    def is_idle(self) -> bool:
        return not any(self._seconds)

    def add(
        self, service: Service, second: HandshakeCounts, members: Mapping[int, HandshakeCounts], owners: Collection[int]
    ) -> None:
        """Add the counters of one more second, and judge again. `owners` are the members that get new flows now."""
        counted = Counter(second)
        self._seconds.appendleft(counted)
        self._begun += counted["begun"]
        self._answered += counted["answered"]
        if counted["answered"]:  # An occasional reply does not turn a one-way service into a two-way service.
            self._two_way |= self._answered >= FLOWS_MIN and 2 * self._answered >= self._begun
        self._follow(members, () if self.is_idle else owners)
        self.outage = self._outage(service)
        losses = [*filter(None, map(self._shortage, SHORTAGES)), *self._member_losses(service)]
        self.losses = {loss.cause: loss for loss in losses}

    def _follow(self, members: Mapping[int, HandshakeCounts], owners: Collection[int]) -> None:
        """Add a second to the history of each member that has had a failure lately."""
        failing = (number for number, counts in members.items() if _has_failed(counts) and number not in self.suspects)
        for number in islice(failing, SUSPECTS_MAX - len(self.suspects)):
            self.suspects[number] = deque(maxlen=KEPT_S)
        for number, seconds in list(self.suspects.items()):
            seconds.appendleft(Counter(members.get(number, {})))
            is_suspect = _total(seconds, "dropped") or any(map(_has_failed, _since(seconds, "answered")))
            if number not in owners or not is_suspect:
                del self.suspects[number]

    def _share(self, lost: int, span_s: int = KEPT_S) -> float:
        """Return a number of flows as a share of the new ones. A service without new flows can still have evictions."""
        return lost / max(1, lost, sum(second["begun"] + second["dropped"] for second in islice(self._seconds, span_s)))

    def _shortage(self, cause: str) -> Loss | None:
        """Return the loss to one shortage. The short span finds it quickly, and the long one suits quiet services."""
        least, limit = (1, RECOVERED_SHARE) if cause in self.losses else (FLOWS_MIN, LOST_SHARE)
        for span_s in (LASTING_S, KEPT_S):
            lost = _total(list(self._seconds)[:span_s], cause)
            if lost >= least and (share := self._share(lost, span_s)) > limit:
                members = [number for number, seconds in self.suspects.items() if _total(seconds, "dropped")]
                return Loss(cause, share, members if cause == "no_port" else ())
        return None

    def _outage(self, service: Service) -> str:
        direct = service.mode != "l4"
        cause, failed = self._fault(service, self._seconds, self.outage)
        if cause == "silent" and self._udp:
            return "silent_udp" if self._two_way or service.port in ANSWERING_PORTS else ""
        if service.ports and cause == "silent" and not _total(failed, "repeated"):
            return ""  # Unlike a client, a port scan does not retransmit its SYNs.
        if self._udp or (failed and cause != "unheard"):
            return cause
        # A client that gets no reply retransmits its SYN after a second. A flood of forged SYNs usually does not.
        unconfirmed = _since(self._seconds, "later" if direct else "confirmed")
        if _persists(unconfirmed, "begun") and _total(unconfirmed, "repeated"):
            return "unheard"
        return "unconfirmed" if _persists(unconfirmed, "begun", UNCONFIRMED_MIN) and not service.ports else cause

    def _fault(self, service: Service, seconds: Seconds, reported: str) -> tuple[str, Seconds]:
        """Return why all flows of the service or of a member fail, if they do, and the seconds in which they have."""

        def lasts(failed: Seconds, name: str) -> bool:
            # A report continues on less evidence, until something succeeds.
            is_reported = name == _EVIDENCE.get(reported)
            return _persists(failed, name) or (is_reported and len(failed) >= LASTING_S and _total(failed, name) > 0)

        direct = service.mode != "l4"
        if lasts(failed := _since(seconds, "later" if direct and self._udp else "begun", "answered"), "dropped"):
            last = next((second for second in self._seconds if second["dropped"]), None)
            return (max(_DROPS, key=last.__getitem__) if last else ""), failed
        if direct:  # gale sees no replies here, and packets of older connections look like confirmations.
            failed = list(seconds)[: LASTING_S + 1]
            failed = failed if _total(failed, "watched") > LASTING_S else list(seconds)
            repeated = _total(failed if reported else failed[:-1], "repeated")
            mostly = repeated >= REPEATED_SHARE * _total(failed[1:], "watched")
            return ("unheard", failed) if mostly and lasts(failed, "repeated") else ("", ())
        if not lasts(failed := _since(seconds, "answered"), "begun"):
            return "", ()
        # It is normal that most ports of a range are closed.
        return ("silent" if not _total(failed, "refused") else "" if service.ports else "refused"), failed

    def _member_losses(self, service: Service) -> list[Loss]:
        """Return the faults of members that serve no client while others do."""
        shares: dict[str, dict[int, float]] = {}
        reported = {number: cause for cause, _, members in self.losses.values() for number in members}
        for number, seconds in self.suspects.items():
            is_new = reported.get(number) in (None, "no_port")
            if is_new and (self.outage or not _has_failed(seconds[0])):
                continue
            cause, failed = self._fault(service, seconds, reported.get(number, ""))
            may_be_normal = is_new and cause == "silent" and (self._udp or service.ports)
            if not cause or cause in (*SHORTAGES, "no_node") or (may_be_normal and not self._stands_out(failed)):
                continue
            share = self._share(_total(failed, "begun") + _total(failed, "dropped"), len(failed))
            if cause == "unheard":  # Only a sample of the SYNs is watched.
                share = _total(failed, "watched") / max(1, _total(list(self._seconds)[: len(failed)], "watched"))
            shares.setdefault(cause, {})[number] = share
        return [Loss(cause, min(1, sum(members.values())), list(members)) for cause, members in shares.items()]

    def _stands_out(self, failed: Seconds) -> bool:
        """Return whether the other members answer so often that this one's silence cannot be chance."""
        meanwhile, silent = list(self._seconds)[: len(failed)], _total(failed, "begun")
        usual = min(0.9, _total(meanwhile, "answered") / (max(0, _total(meanwhile, "begun") - silent) + 1))
        return usual > 0.1 and (1 - usual) ** silent < 1e-5


def _has_failed(member: HandshakeCounts) -> bool:
    return bool(member.get("dropped") or member.get("repeated") or (member.get("begun") and not member.get("answered")))


def _total(seconds: Seconds, name: str) -> int:
    return sum(second.get(name, 0) for second in seconds)


def _since(seconds: Seconds, *successes: str) -> Seconds:
    """Return the most recent seconds in which these counters have stayed zero."""
    return list(takewhile(lambda second: not any(map(second.get, successes)), seconds))


def _persists(seconds: Seconds, name: str, least: int = FLOWS_MIN) -> bool:
    """Return whether a counter started to rise long enough ago, often enough, and in more than a single burst."""
    counts = [second[name] for second in seconds]
    return any(counts[LASTING_S - 1 :]) and sum(counts[REPLY_TIMEOUT_S:]) >= least and sum(map(bool, counts)) > 1


def describe_loss(loss: Loss, service: str, kind: str, members: str) -> str:
    """Return one line for operators. `members` has the names of the loss's members."""
    share, where = f"{loss.share * 100:.0f}" if loss.share >= LOST_SHARE else "under 1", members and f" at {members}"
    why = (COUNTED_CAUSES | _MEMBER_CAUSES)[loss.cause]
    return f"{share} % of the recent flows of {service} ({kind}) fail{where}: {why}"


def describe_cause(cause: str, service: Service, obstacle: str = "") -> str:
    """Return the explanation of a cause for operators. `obstacle` describes what may hide packets on this machine."""
    if obstacle and cause not in COUNTED_CAUSES:
        return f"their packets may not reach gale's programs: {obstacle}"
    if cause == "silent_udp" and TFTP in (service.port, service.target_port):
        return "TFTP servers must answer from the port that was asked, as dnsmasq does with --tftp-single-port"
    unheard = _REPLIES_LOST if service.mode == "l4" else _DSR_REPLIES_LOST
    return {
        **COUNTED_CAUSES,
        "silent": f"nodes send nothing back: {_SILENT}",
        "silent_udp": f"nodes send nothing back: their program ignores these datagrams, {_SILENT}",
        "unheard": f"clients repeat their SYNs: {unheard}",
        "unconfirmed": f"no client continues after its SYN: unless the SYNs are forged, {unheard}",
    }[cause]
