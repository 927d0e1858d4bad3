"""Keeps the load balancers in contact over the public network.

In every round, each load balancer broadcasts a beacon on its public link. The beacon has a new token, and repeats the
tokens that arrived since the last round. A load balancer whose own token comes back has *contact* with the sender.

A lack of contact does not show whose link is broken, so it never moves an address. The beacons matter because they
carry each sender's Reach (reach.py), which lets the load balancers choose a holder when the private network has failed.

    signature (16 bytes) | number of tokens | the sender's token (8 bytes) | the repeated tokens
    | signature of the tokens and the Reach | its length (2 bytes) | the Reach | padding

Version 0.6.0 sends only the first line, and takes the second for padding. Version 0.5.0 sends no beacons.
A pair that has lost contact on the private network repeats its last beacons between the rounds (pair.py).
Time is counted in rounds, so that a process that was paused does not mistake its pause for a silence.
"""

import hmac
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import product

from gale.core.cluster.signing_keys import SigningKeys

ROUND_MS = 500
CONTACT_ROUNDS = 4
"""There is contact if a token of the last so many rounds has come back."""
REPORT_LIFETIME_MS = 1_500

_SIGNATURE_BYTES, _TOKEN_BYTES = 16, 8
_REPEATED_MAX = 32
_ONLY_THE_SECRET = SigningKeys()


@dataclass(frozen=True, slots=True)
class LinkReport:
    """A LinkReport carries the sender's encoded Reach over the private network. Version 0.6.0 sends no Reach."""

    sent_ms: int
    has_contact: bool
    reach: bytes = b""


class Beacons:
    """Beacons builds the beacons of the load balancer `me`, and learns from those of the others."""

    def __init__(self, me: str) -> None:
        self._me = me
        self._sent = deque[bytes](maxlen=CONTACT_ROUNDS)
        self._returned = set[bytes]()
        self.reaches: list[bytes] = []  # These came in the last round, with a recent token that rules out a replay.

    def next_round(
        self,
        received: Iterable[bytes],
        secret: bytes,
        now_ms: int,
        reach: bytes = b"",
        keys: SigningKeys = _ONLY_THE_SECRET,
    ) -> bytes:
        """Read the beacons that have arrived since the last round, and return the one to send now."""
        heard, self.reaches = [], []
        own = keys.current or secret
        for beacon, key in product(received, {own, keys.other or secret}):
            tokens = _tokens_of(beacon, key)
            if tokens and tokens[0] not in self._sent:  # A switch may send a broadcast back to its sender.
                heard.append(tokens[0])
                self._returned.update(tokens[1:])
                if any(token in self._sent for token in tokens) and (theirs := _reach_of(beacon, tokens, key)):
                    self.reaches.append(theirs)
        self._returned.intersection_update(self._sent)
        self._sent.append(_sign(f"{self._me} {now_ms}".encode(), own)[:_TOKEN_BYTES])
        tokens = [self._sent[-1], *heard[-_REPEATED_MAX:]]
        content = bytes([len(tokens)]) + b"".join(tokens)
        return _sign(content, own) + content + _sign(content + reach, own) + len(reach).to_bytes(2) + reach

    def is_from_peer(self, beacon: bytes, secret: bytes, keys: SigningKeys = _ONLY_THE_SECRET) -> bool:
        """Return whether a beacon was made by another load balancer of this cluster, however long ago."""
        signed = (_tokens_of(beacon, key) for key in {keys.current or secret, keys.other or secret})
        return any(tokens and tokens[0] not in self._sent for tokens in signed)

    @property
    def has_contact(self) -> bool:
        return bool(self._returned)


def _sign(content: bytes, secret: bytes) -> bytes:
    return hmac.digest(secret, b"gale beacon " + content, "sha256")[:_SIGNATURE_BYTES]


def _tokens_of(beacon: bytes, secret: bytes) -> list[bytes]:
    """Return the tokens of a beacon. There are none if it is damaged or comes from another cluster."""
    signature, content = beacon[:_SIGNATURE_BYTES], beacon[_SIGNATURE_BYTES:]
    content = content and content[: 1 + content[0] * _TOKEN_BYTES]
    if not hmac.compare_digest(signature, _sign(content, secret)):
        return []
    return [content[at : at + _TOKEN_BYTES] for at in range(1, len(content), _TOKEN_BYTES)]


def _reach_of(beacon: bytes, tokens: list[bytes], secret: bytes) -> bytes:
    """Return the Reach that follows these tokens of a beacon. It is empty if there is none, or it is damaged."""
    end = _SIGNATURE_BYTES + 1 + len(tokens) * _TOKEN_BYTES
    signature, rest = beacon[end : end + _SIGNATURE_BYTES], beacon[end + _SIGNATURE_BYTES :]
    reach = rest[2 : 2 + int.from_bytes(rest[:2])]
    return reach if hmac.compare_digest(signature, _sign(beacon[_SIGNATURE_BYTES:end] + reach, secret)) else b""
