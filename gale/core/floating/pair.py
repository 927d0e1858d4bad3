"""Lets the survivor of a pair take its partner's addresses quickly, although it has no quorum.

A partner that is silent only on the private link is probably alive, and may be the only one that reaches the servers.
It takes its own addresses again, and address_state.py leaves it the time for that. So to be replaced sooner, a partner
has to be silent on the public link too, where both send frequent beacons as soon as they lose contact. A neighbour must
answer there meanwhile, because otherwise the fault may be this machine's own.

In a pair, every lease needs the support of both. So the partner's leases have ended when it has been silent for as long
as a leader would wait (lease.py).
"""

from enum import Enum, auto

from gale.core.cluster.patience import Silence
from gale.core.floating.lease import EXPIRY_WAIT_MS

DOUBT_MS, DOUBT_UNTIL_MS = 200, 2_500
"""Evidence is collected while the last exchange about leases lies so far back. Later, the usual wait is over anyway."""
ANSWER_MS = 150
"""Once a neighbour's answer has shown that this machine's link works, the partner's beacons get this long to arrive."""


class Partner(Enum):
    """This is what the evidence says about the other load balancer of a pair."""

    PRESENT = auto()  # It is heard on some link, or nothing is known.
    SILENT = auto()  # It is silent on every link, but that proves nothing yet.
    GONE = auto()
    UNREACHABLE = auto()  # The neighbour is silent too, so this machine is probably the one that is cut off.


class PartnerEvidence:
    """PartnerEvidence collects what the public link shows during one loss of contact.

    `expects_beacons` says that the partner was heard on that link until now, and that its version sends frequent ones.
    """

    def __init__(self, expects_beacons: bool) -> None:
        self.is_partner_heard = not expects_beacons
        self._neighbour_answered_ms: int | None = None
        self._neighbour_has_failed = False
        self._was_unreachable = False

    @property
    def needs_probe(self) -> bool:
        return not self.is_partner_heard and self._neighbour_answered_ms is None

    def record_probe(self, has_answer: bool | None, now_ms: int) -> None:
        """Take the result of a probe of the neighbour. None means that it did not run."""
        if has_answer:
            self._neighbour_answered_ms = now_ms
        self._neighbour_has_failed |= has_answer is False

    def judge(self, private: Silence, wait: Silence, now_ms: int) -> Partner:
        """Return the verdict. UNREACHABLE lasts when the links return, because the partner has taken over by then."""
        if self._was_unreachable:
            return Partner.UNREACHABLE
        if self.is_partner_heard or not private.machine_ms:
            return Partner.PRESENT
        if private.machine_ms < max(wait.machine_ms, EXPIRY_WAIT_MS):
            return Partner.SILENT
        if self._neighbour_answered_ms is None:
            self._was_unreachable = self._neighbour_has_failed
            return Partner.UNREACHABLE if self._was_unreachable else Partner.SILENT
        return Partner.GONE if now_ms - self._neighbour_answered_ms >= ANSWER_MS else Partner.SILENT
