"""Decides whether this load balancer's public link has gone silent, although it still has a carrier.

In every round, each load balancer broadcasts a beacon on its public link. The beacon has a new token, and repeats the
tokens that arrived since the last round. A load balancer whose own token comes back has *contact*: its link works in
both directions. Each one also reports over the private network whether it has contact.

A lack of contact does not show whose link is broken, or whether the switch isolates its ports on purpose. So a link
counts as silent only while two other load balancers do have contact. Version 0.5.0 sends neither beacons nor reports.

    signature (16 bytes) | number of tokens | the sender's token (8 bytes) | the repeated tokens | padding

Time is counted in rounds, so that a process that was paused does not mistake its pause for a silence.
"""

import hmac
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from gale.core.conditions import Condition, Severity

ROUND_MS = 500
CONTACT_ROUNDS = 4
"""There is contact if a token of the last so many rounds has come back."""
CONFIRM_ROUNDS = 4
"""A finding must hold for this many rounds in a row, because the others notice a change a little earlier or later."""
REPORT_LIFETIME_MS = 1_500
WITNESSES = 2

SILENT = Condition("public link", blocks_readiness=True, blocks_addresses=True)
CONTACT_LOST = Condition("public link")
NEVER_IN_CONTACT = Condition("public link", severity=Severity.WARNING)

_SIGNATURE_BYTES, _TOKEN_BYTES = 16, 8
_REPEATED_MAX = 32


@dataclass(frozen=True, slots=True)
class LinkReport:
    """A LinkReport tells the other load balancers whether its sender has contact on the public link."""

    sent_ms: int
    has_contact: bool


class Beacons:
    """Beacons builds the beacons of the load balancer `me`, and learns from those of the others."""

    def __init__(self, me: str) -> None:
        self._me = me
        self._sent = deque[bytes](maxlen=CONTACT_ROUNDS)
        self._returned = set[bytes]()
        self._heard = deque[list[bytes]](maxlen=CONTACT_ROUNDS)  # the other load balancers' tokens of each round

    def next_round(self, received: Iterable[bytes], secret: bytes, now_ms: int) -> bytes:
        """Read the beacons that have arrived since the last round, and return the one to send now."""
        heard = []
        for beacon in received:
            tokens = _tokens_of(beacon, secret)
            if tokens and tokens[0] not in self._sent:  # A switch may send a broadcast back to its sender.
                heard.append(tokens[0])
                self._returned.update(tokens[1:])
        self._heard.append(heard)
        self._returned.intersection_update(self._sent)
        self._sent.append(_sign(f"{self._me} {now_ms}".encode(), secret)[:_TOKEN_BYTES])
        tokens = [self._sent[-1], *heard[-_REPEATED_MAX:]]
        content = bytes([len(tokens)]) + b"".join(tokens)
        return _sign(content, secret) + content

    @property
    def has_contact(self) -> bool:
        return bool(self._returned)

    @property
    def hears_others(self) -> bool:
        return any(self._heard)


class LinkCheck:
    """A LinkCheck compares this load balancer's contact with that of the others."""

    def __init__(self) -> None:
        self._had_contact = False
        self._rounds_alone = 0  # In this many rounds it had no contact, although another load balancer was reporting.
        self._rounds_outvoted = 0  # In this many rounds, the others' reports showed that the fault is here.
        self._is_silent = False

    def next_round(
        self, interface: str, beacons: Beacons, reports: Mapping[str, bool], clients_arrive: bool
    ) -> Condition:
        """Return the state of the link. `reports` says for each reporting load balancer whether it has contact."""
        self._had_contact |= beacons.has_contact
        is_alone = bool(reports) and not beacons.has_contact
        # If packets arrive from clients but not from load balancers, the network is split or flooded. The others may
        # then be the ones that clients cannot reach, or the flood would follow the address from one to the next.
        is_reachable = clients_arrive and not beacons.hears_others
        is_outvoted = is_alone and sum(reports.values()) >= WITNESSES and not is_reachable
        self._rounds_alone = self._rounds_alone + 1 if is_alone else 0
        self._rounds_outvoted = self._rounds_outvoted + 1 if is_outvoted else 0
        # The failure of a witness does not repair this link, so only contact or clients end the finding.
        self._is_silent = self._rounds_outvoted >= CONFIRM_ROUNDS or (self._is_silent and is_alone and not is_reachable)
        if self._is_silent:
            fault = "does not reach" if beacons.hears_others else "receives nothing from"
            return SILENT.because(
                f"its public interface {interface} {fault} the other load balancers",
                "it gives up its floating addresses; check its switch port and VLAN",
            )
        if self._rounds_alone < CONFIRM_ROUNDS:
            return SILENT
        if self._had_contact:
            return CONTACT_LOST.because(
                f"its public interface {interface} has lost contact with the other load balancers",
                "gale cannot tell whose link has failed; if clients get no answers, use gale-ctl cluster drain on the"
                " holder",
            )
        return NEVER_IN_CONTACT.because(
            f"its public interface {interface} has no contact with the other load balancers",
            "floating addresses will not leave a link that fails silently; let the switch pass broadcasts between them",
        )


def _sign(content: bytes, secret: bytes) -> bytes:
    return hmac.digest(secret, b"gale beacon " + content, "sha256")[:_SIGNATURE_BYTES]


def _tokens_of(beacon: bytes, secret: bytes) -> list[bytes]:
    """Return the tokens of a beacon. There are none if it is damaged or comes from another cluster."""
    signature, content = beacon[:_SIGNATURE_BYTES], beacon[_SIGNATURE_BYTES:]
    content = content and content[: 1 + content[0] * _TOKEN_BYTES]
    if not hmac.compare_digest(signature, _sign(content, secret)):
        return []
    return [content[at : at + _TOKEN_BYTES] for at in range(1, len(content), _TOKEN_BYTES)]
