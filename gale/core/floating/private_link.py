"""Finds out quickly whether this load balancer's private link has failed, so that it can withdraw its routes.

A lease is late in the same way if the link is cut, if the leader pauses, and if the other load balancers have died. But
the kernel of a paused leader still acknowledges segments, and the servers outlive the load balancers. Health checks are
too rare to show that in time, so a few servers are probed as soon as the leases get no answer.

A firewall may drop those probes, so a few are also sent while all is well. Silence counts only if they were answered.

One sign of life ends the doubt until the leases are answered again. After that, the health checks decide.
"""

from collections import deque
from collections.abc import Collection, Iterator
from itertools import islice

from gale.core.cluster.patience import Silence
from gale.core.floating.pair import DOUBT_MS
from gale.core.health.checks.data_paths import tcp_check
from gale.core.health.checks.tally import CheckTarget
from gale.core.state.cluster_state import ClusterState
from gale.core.text.host_port import host_of

PROBE_MS = 150
SILENT_ROUNDS = 2  # So many rounds of probes in a row must go unanswered.
BASELINE_S = 10  # Without a doubt, the rounds are this far apart.
SERVERS = 3  # Each round probes so many.


class PrivateLink:
    """PrivateLink collects the evidence during one loss of contact with the other load balancers."""

    def __init__(self) -> None:
        self._since_ms: int | None = None  # when the loss was noticed
        self._works = False
        self._silent_rounds = 0
        self._baseline = deque[list[CheckTarget]](maxlen=2)  # These servers have answered in the last ordinary rounds.
        self.is_cut_off = False

    @property
    def needs_probes(self) -> bool:
        return self._since_ms is not None and not self._works

    @property
    def witnesses(self) -> list[CheckTarget]:
        """Return some servers that are known to answer, if there is a doubt. The next round has to include them."""
        return next(filter(None, reversed(self._baseline)), []) if self._since_ms is not None else []

    def record_round(self, answered: list[CheckTarget]) -> None:
        if self._since_ms is None:
            self._baseline.append(answered[:SERVERS])
        else:
            self._works |= bool(answered)
            self._silent_rounds += bool(self.witnesses)

    def update(self, peers: Collection[Silence | None], contact_ms: int, server_ms: int | None, now_ms: int) -> None:
        """Judge the link. A peer is None if it is not connected. The times are those of the last answers."""
        if not peers or now_ms - contact_ms < DOUBT_MS:
            self._since_ms, self._works, self._silent_rounds, self.is_cut_off = None, False, 0, False
            return
        if self._since_ms is None:
            self._since_ms = now_ms
        heard_ms = [server_ms or 0, *(now_ms - peer.daemon_ms for peer in peers if peer is not None)]
        self._works |= max(heard_ms) > self._since_ms
        misses_machine = self.is_cut_off or any(peer is None or peer.machine_ms for peer in peers)
        self.is_cut_off = misses_machine and not self._works and self._silent_rounds >= SILENT_ROUNDS


def servers_to_ask(state: ClusterState, turn: int) -> list[CheckTarget]:
    """Return a few healthy servers, and others at the next turn. Those on load balancers would share their fate."""
    own = {host_of(name) for name in state.load_balancers}

    def targets() -> Iterator[CheckTarget]:
        for service in sorted(state.shared.services, key=lambda service: "tcp" not in service.protocols):
            for member in state.members_of(service):
                if member.node and member.state == "routing" and member.node.info.address not in own:
                    yield CheckTarget(member.node.info.address, tcp_check(member.port))

    found = list({target.address: target for target in reversed([*islice(targets(), 64)])}.values())
    return [found[(turn * SERVERS + offset) % len(found)] for offset in range(min(SERVERS, len(found)))]
