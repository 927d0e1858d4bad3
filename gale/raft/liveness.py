"""Measures for how long peers have been silent, and whether their kernels still answer (gale/core/cluster/patience.py).

A peer whose messages are late gets empty frames over its TCP connection. Its kernel acknowledges them even while its
gale-lb does not run. That works with peers of every version, and needs no further port in a firewall.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass

from gale.core.cluster.patience import REMEMBERED_MS, USUAL_WAIT, Patience, Silence
from gale.core.conditions import Condition, Severity
from gale.raft.connection import Stream
from gale.runtime.conditions import ConditionTracker

CONTACT_GAP_S = 0.125  # A longer gap between two heartbeats, replies or grants makes the contact suspect.
STALL_S = 0.3  # Even an idle connection carries something within this time.
PROBE_S = 0.05
ACKNOWLEDGED_S = 0.1  # A running kernel acknowledges a segment within this time. It may delay that by 40 ms.
EMPTY_FRAME = bytes(4)

PATIENT = Condition(
    "false alarm",
    severity=Severity.NOTICE,
    event="failovers and elections wait longer",
    cleared_event="failovers and elections no longer wait longer",
)


@dataclass(slots=True)
class _Peer:
    heard_s: float
    is_watched: bool = False  # It has been expected to send something every 50 ms, at some time since it was heard.
    unanswered_probe_s: float | None = None  # No acknowledgement has come since this probe.
    last_probe_s: float = 0.0
    machine_heard_s: float | None = None  # This is None unless its kernel has left a probe unacknowledged.
    longest_machine_s: float = 0.0
    resumed_s: float = -math.inf  # Its last stall ended then.


class Liveness:
    """Liveness follows the silences of the peers, and learns from those that end how long to wait for the next one."""

    def __init__(self) -> None:
        self._peers: dict[str, _Peer] = {}
        self._patience = Patience()
        self._conditions = ConditionTracker()

    @property
    def wait(self) -> Silence:
        return self._patience.wait

    def had_recent_false_alarm(self, now_s: float) -> bool:
        return self._patience.had_recent_false_alarm(_ms(now_s))

    def note_message(self, address: str, now_s: float) -> None:
        """Note that a peer's gale-lb has sent something."""
        peer = self._peers.get(address)
        if peer and now_s - peer.heard_s <= CONTACT_GAP_S:
            peer.heard_s = now_s
            return
        ended, before = self.silence(address, now_s), self.wait
        resumed_s = peer.resumed_s if peer and now_s - peer.heard_s < STALL_S else now_s
        self._peers[address] = _Peer(now_s, is_watched=peer is not None and peer.is_watched, resumed_s=resumed_s)
        if peer and peer.is_watched:
            ended = ended._replace(machine_ms=max(ended.machine_ms, _ms(peer.longest_machine_s)))
            self._patience.record_false_alarm(ended, _ms(now_s))
            if self.wait != before:
                self._report(address, ended)

    def forget(self, address: str) -> None:
        """Forget a peer that has restarted or left, because its silence was no false alarm."""
        self._peers.pop(address, None)

    def watch(self, streams: Mapping[str, Stream | None], now_s: float) -> None:
        """Probe those of these peers that are late. Call it at every tick, with the peers that this replica needs."""
        self._patience.update(_ms(now_s))
        if self.wait == USUAL_WAIT:
            self._conditions.clear(PATIENT)
        for address, peer in self._peers.items():
            is_late = now_s - peer.heard_s > CONTACT_GAP_S
            peer.is_watched = address in streams or (is_late and peer.is_watched)
            if is_late and (stream := streams.get(address)):
                _probe(peer, stream, now_s)

    def silence(self, address: str, now_s: float) -> Silence:
        peer = self._peers.get(address) or _Peer(now_s)
        machine_s = 0.0 if peer.machine_heard_s is None else now_s - peer.machine_heard_s
        return Silence(_ms(now_s - peer.heard_s), _ms(machine_s))

    def running_s(self, address: str) -> float:
        """Return for how long a peer had been sending without a stall when it was last heard."""
        peer = self._peers.get(address)
        return peer.heard_s - peer.resumed_s if peer else 0.0

    def _report(self, address: str, ended: Silence) -> None:
        wait = self.wait
        message = f"nothing came from {address} for {ended.daemon_ms} ms, although it had not failed"
        effect = (
            f"for {REMEMBERED_MS // 60_000} minutes, a silent machine gets {wait.machine_ms} ms and a silent gale-lb"
            f" {wait.daemon_ms} ms; look for overload or packet loss on both machines"
        )
        self._conditions.report(PATIENT.because(message, effect))


def _probe(peer: _Peer, stream: Stream, now_s: float) -> None:
    """Check what has become of the previous probes, and send another one if it is due."""
    acknowledged_s = now_s - stream.unacknowledged_s
    if peer.unanswered_probe_s is None or acknowledged_s >= peer.unanswered_probe_s:
        peer.unanswered_probe_s = peer.machine_heard_s = None
    elif now_s - peer.unanswered_probe_s >= ACKNOWLEDGED_S:
        peer.machine_heard_s = max(peer.heard_s, acknowledged_s)
        peer.longest_machine_s = max(peer.longest_machine_s, now_s - peer.machine_heard_s)
    if now_s - peer.last_probe_s >= PROBE_S:
        peer.last_probe_s = now_s
        peer.unanswered_probe_s = peer.unanswered_probe_s or now_s
        stream.write(EMPTY_FRAME)


def _ms(seconds: float) -> int:
    return int(1_000 * seconds)
