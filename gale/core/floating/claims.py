"""Decides who keeps a floating address that several load balancers have answered for, while they were cut off.

Each of them sends the others a Claim. It gets one point if it has served real clients while the other one was
answering too, and one if it was not cut off from its router. The higher score wins. In a tie, the one that has been
answering for longer wins if it has had a client in that time, and otherwise the log's holder does.

The winner's verdicts become those of the cluster (private_state.py), and the loser discards its own.
"""

from collections.abc import Mapping
from math import inf

from gale.core.floating.link_check import ROUND_MS
from gale.core.floating.reach import Claim

_DIRECT = "bridged", "tunnelled", "stayed"  # The replies to these packets do not pass gale.
REQUESTS, REPLIES = ("opened", "forwarded", *_DIRECT), ("returned", *_DIRECT)


class ServedClients:
    """ServedClients finds out from the packet path's verdicts when this load balancer last served a real client.

    Probes, checks and ARP have other verdicts. Both directions must flow, because clients also keep sending to a
    machine that reaches no server, and servers keep retransmitting to one that reaches no client.
    """

    def __init__(self) -> None:
        self.sampled_ms = -inf
        self._counts = dict.fromkeys((REQUESTS, REPLIES), 0)
        self._grew_ms = dict.fromkeys((REQUESTS, REPLIES), -inf)

    def record(self, verdicts: Mapping[str, int], now_ms: int) -> None:
        for names, before in self._counts.items():
            self._counts[names] = sum(verdicts.get(name, 0) for name in names)
            if self._counts[names] > before:  # New programs count from 0 again.
                self._grew_ms[names] = self.sampled_ms
        self.sampled_ms = now_ms

    @property
    def last_ms(self) -> float:
        """Return a lower bound for when it last served a client."""
        return min(self._grew_ms.values())


def _score(own: Claim, other: Claim) -> int:
    has_served_meanwhile = own.has_served and own.idle_ms <= other.age_ms - ROUND_MS  # A report is up to a round old.
    return has_served_meanwhile + (not own.is_cut_off)


def beats(own: Claim, other: Claim) -> bool:
    lead = _score(own, other) - _score(other, own)
    return lead > 0 or (lead == 0 and own.has_served and own.age_ms > other.age_ms)


def is_outranked(own: Claim, others: Mapping[str, Claim], holder: str) -> bool:
    """Return whether the address belongs to one of the other load balancers. The log says that `holder` has it."""
    return any(not beats(own, other) if name == holder else beats(other, own) for name, other in others.items())
