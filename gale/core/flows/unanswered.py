"""Decides whether a service loses new flows, and names the cause and the members.

In mode l4, judgement.py decides from the outcomes of connections whether servers fail their clients. This module adds
what only the packet counters show: the flows that gale itself drops, and the repeated SYNs of modes l2 and l3.

A shortage is reported once it has cost at least three flows, and more than 1 % of those of a service. Other drops also
happen to healthy services, so they count only after nothing has succeeded for five seconds.

The evidence comes from clients' packets, which anybody can forge. The result is therefore only shown to operators, and
never changes how traffic is forwarded.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Collection, Mapping, Sequence
from itertools import islice, takewhile
from typing import NamedTuple

from gale.core.config.shared_config import Service
from gale.core.flows.judgement import ALL, KEPT_S, SHARE_MIN, TFTP, Judge
from gale.core.flows.outcomes import ADVICE

HandshakeCounts = Mapping[str, int]
"""HandshakeCounts says what happened to the new flows of one IP version and protocol.

bpf/nat/handshake_counters.h defines the names. In addition, "later" counts the service's packets that started no flow,
and "replies" counts its packets to clients.
"""

LASTING_S = 5  # A fault is reported only this long after the first unanswered flow.
REPLY_TIMEOUT_S = 2  # A flow counts as unanswered only after this time.
FLOWS_MIN = 3
LOST_SHARE, RECOVERED_SHARE = 0.01, 0.0025  # A report begins above the first share, and ends below the second.
SUSPECTS_MAX = 32  # At most this many members of a service are followed at once.
REPEATED_SHARE = 0.8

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
    "no_neighbour": "this machine has no route to its nodes, or they do not answer ARP: see gale-ctl node show NODE",
    "not_on_link": "its nodes are behind a router, which mode l2 cannot pass: use l3 or l4",
    "no_address6": "its nodes have no IPv6 address: give them one",
}
"""The packet path counts these causes directly, so they are certain."""
_DROPS = [cause for cause in COUNTED_CAUSES if cause != "evicted"]
_EVIDENCE = dict.fromkeys(_DROPS, "dropped") | {"unheard": "repeated"}
_DIRECT_UNHEARD = (
    "clients repeat their SYNs: the server likely lacks the service's address or drops them (as rp_filter does), or its"
    " replies are filtered as forged"
)

RETRIED = "the server refuses or ignores connections, which gale retries on other members"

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
        self.suspects: dict[int, deque[Counter[str]]] = {}  # These members have had drops, retries or repeated SYNs.
        self.judge = Judge()
        self._udp = udp
        self._seconds = deque[Counter[str]](maxlen=KEPT_S)
        self._counted = ""  # This is the cause of `outage` if the counters have shown it.

    @property
    def is_idle(self) -> bool:
        return not any(self._seconds) and self.judge.is_idle

    @property
    def datagram_flows_per_s(self) -> float:
        """Return the recent rate of new UDP flows, including those that found no port."""
        return (
            self._udp * sum(second["begun"] + second["no_port"] for second in self._seconds) / (len(self._seconds) or 1)
        )

    def add(
        self, service: Service, second: HandshakeCounts, members: Mapping[int, HandshakeCounts], owners: Collection[int]
    ) -> None:
        """Add the counters of one more second, and judge again. `owners` are the members that get new flows now.

        For TCP in mode l4, pass the followed connections to `judge` first.
        """
        self._seconds.appendleft(Counter(second))
        if self._udp and service.mode == "l4":
            self.judge.count_datagrams({**members, ALL: second}, bool(second.get("replies")))
        self.judge.conclude(service, owners)
        self._follow(members, () if self.is_idle else owners)
        self._counted = self._fault(service, self._seconds, self._counted)[0] or self._unheard(service)
        whole = self.judge.faults.get(ALL)
        self.outage = self._counted or (whole.failure.cause if whole and whole.is_total else "")
        losses = [*filter(None, map(self._shortage, SHORTAGES)), *self._member_losses(service)]
        self.losses = {loss.cause: loss for loss in losses}

    def retried_members(self, service: Service) -> list[int]:
        """Return the members whose connections keep going to others. Those clients are served, after a delay."""
        return [
            number
            for number, seconds in self.suspects.items()
            if _persists(seconds, "retried") and _total(list(seconds)[:LASTING_S], "retried")
            if self._share(_total(seconds, "retried"), len(seconds)) >= SHARE_MIN
            if number not in self.judge.faults and not service.ports_in_ranges
        ]

    def member_faults(self, service: Service, owners: Collection[int]) -> dict[int, str]:
        """Say in a few words what was seen of each member that fails its clients, by its number."""
        counted = {number: loss.cause for loss in self.losses.values() for number in loss.members}
        counted |= dict.fromkeys(owners if self._counted and self._counted not in SHORTAGES else (), self._counted)
        seen = {number: self.describe(cause, service).partition(": ")[0] for number, cause in counted.items()}
        seen = dict.fromkeys(self.retried_members(service), RETRIED) | seen
        for number, (failure, share, *_) in self.judge.faults.items():
            seen[number] = failure.seen + (f" ({_percent(share)} of them)" if share else "")
        return {number: text for number, text in seen.items() if number != ALL}

    def describe(self, cause: str, service: Service, obstacle: str = "") -> str:
        """Explain a cause that is reported now. `obstacle` describes what may hide packets on this machine."""
        if cause in COUNTED_CAUSES:
            return COUNTED_CAUSES[cause]
        if obstacle and cause not in ("refused", "closed", "hung"):
            return f"their packets may not reach gale's programs: {obstacle}"
        failures = (fault.failure for fault in self.judge.faults.values())
        if (failure := next((failure for failure in failures if failure.cause.startswith(cause)), None)) is None:
            return _DIRECT_UNHEARD
        if self._udp and TFTP in (service.port, service.target_port):
            return "TFTP servers must answer from the port that was asked, as dnsmasq does with --tftp-single-port"
        return f"{failure.seen}: {ADVICE[failure.cause]}"

    def _follow(self, members: Mapping[int, HandshakeCounts], owners: Collection[int]) -> None:
        """Add a second to the history of each member that has had a failure lately."""
        failing = (number for number, counts in members.items() if _has_failed(counts) and number not in self.suspects)
        for number in islice(failing, SUSPECTS_MAX - len(self.suspects)):
            self.suspects[number] = deque(maxlen=KEPT_S)
        for number, seconds in list(self.suspects.items()):
            seconds.appendleft(Counter(members.get(number, {})))
            is_suspect = (
                _total(seconds, "dropped")
                or _total(seconds, "retried")
                or any(map(_has_failed, _since(seconds, "answered")))
            )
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

    def _unheard(self, service: Service) -> str:
        """In l2 and l3, recognise that clients repeat their SYNs and none goes on. Forged SYNs are not repeated."""
        seconds = _since(self._seconds, "later") if service.mode != "l4" and not self._udp else ()
        return "unheard" if _persists(seconds, "begun") and _total(seconds, "repeated") else ""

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
        return "", ()

    def _member_losses(self, service: Service) -> list[Loss]:
        """Return the faults of members, while the service as a whole still serves some clients."""
        shares = defaultdict[str, dict[int, float]](dict)
        for number, fault in () if self.outage else self.judge.faults.items():
            if number != ALL:
                cause = fault.failure.cause.removesuffix("_udp")  # The metric of losses has one name for both.
                shares[cause][number] = self.judge.share_of_service(number)
        reported = {number: cause for cause, _, members in self.losses.values() for number in members}
        for number, seconds in self.suspects.items():
            if reported.get(number) in (None, "no_port") and (self.outage or not _has_failed(seconds[0])):
                continue
            cause, failed = self._fault(service, seconds, reported.get(number, ""))
            if cause == "unheard":  # Only a sample of the SYNs is watched.
                watched = _total(list(self._seconds)[: len(failed)], "watched")
                shares[cause][number] = _total(failed, "watched") / max(1, watched)
            elif cause and cause not in (*SHORTAGES, "no_node"):
                shares[cause][number] = self._share(_total(failed, "dropped"), len(failed))
        return [Loss(cause, min(1, sum(members.values())), list(members)) for cause, members in shares.items()]


def _has_failed(member: HandshakeCounts) -> bool:
    return bool(member.get("dropped") or member.get("repeated") or member.get("retried"))


def _total(seconds: Seconds, name: str) -> int:
    return sum(second.get(name, 0) for second in seconds)


def _since(seconds: Seconds, *successes: str) -> Seconds:
    """Return the most recent seconds in which these counters have stayed zero."""
    return list(takewhile(lambda second: not any(map(second.get, successes)), seconds))


def _persists(seconds: Seconds, name: str) -> bool:
    """Return whether a counter started to rise long enough ago, often enough, and in more than a single burst."""
    counts = [second[name] for second in seconds]
    return any(counts[LASTING_S - 1 :]) and sum(counts[REPLY_TIMEOUT_S:]) >= FLOWS_MIN and sum(map(bool, counts)) > 1


def _percent(share: float) -> str:
    return f"{share * 100:.0f} %" if share >= LOST_SHARE else "under 1 %"


def describe_loss(loss: Loss, service: str, kind: str, members: str, why: str) -> str:
    """Return one line for operators. `members` has the names of the loss's members."""
    return f"{_percent(loss.share)} of the recent flows of {service} ({kind}) fail{members and f' at {members}'}: {why}"
