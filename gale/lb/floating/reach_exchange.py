"""Exchanges each load balancer's Reach with the others, over the private network and in beacons on the public one."""

from collections.abc import Callable
from functools import lru_cache

from gale.codec.fields import from_message, to_message
from gale.contracts import Clock, Leases
from gale.core.floating.link_check import REPORT_LIFETIME_MS, Beacons
from gale.core.floating.reach import Reach
from gale.core.replication.key_rotation import keys_in_force
from gale.core.state.cluster_state import ClusterState
from gale.dataplane.floating.beacon_socket import BeaconSocket
from gale.rpc.v1 import raft_pb2 as pb


class ReachExchange:
    """A ReachExchange sends this load balancer's Reach, and collects those of its peers."""

    def __init__(self, me: str, leases: Leases, clock: Clock, open_socket: Callable[[], BeaconSocket]) -> None:
        self._me, self._leases, self._clock = me, leases, clock
        self._open_socket = open_socket
        self._socket: BeaconSocket | None = None
        self._beacons = Beacons(me)
        self._from_beacons: dict[str, tuple[Reach, int]] = {}  # each with the time of its arrival
        self._unread: list[bytes] = []  # These beacons have left the socket, and wait for the next round.
        self._last_sent = "", b""  # an interface and a beacon
        self.had_contact = False

    def send(self, state: ClusterState, own: Reach, interface: str) -> None:
        """Send one round. Without an interface there are no beacons, as routed addresses need no common link."""
        now_ms = self._clock.monotonic_ms()
        peers, encoded = sorted(state.load_balancers.keys() - {self._me}), _encode(own)
        self._leases.report_link(peers, self._beacons.has_contact, encoded)
        if peers and interface and state.secret:
            self._socket = self._socket or self._open_socket()
            received, self._unread = dict.fromkeys([*self._unread, *self._socket.received()]), []
            beacon = self._beacons.next_round(received, state.secret, now_ms, encoded, keys_in_force(state))
            self._last_sent = interface, beacon
            self._socket.broadcast(interface, beacon)
            self._from_beacons |= {
                reach.load_balancer: (reach, now_ms) for reach in map(_decode, self._beacons.reaches)
            }
            self.had_contact |= self._beacons.has_contact
        else:
            self.close()

    def send_change(self, state: ClusterState, own: Reach) -> None:
        """Send a Reach between two rounds, over the private network. An extra beacon would count as a round."""
        peers = sorted(state.load_balancers.keys() - {self._me})
        self._leases.report_link(peers, self._beacons.has_contact, _encode(own))

    def repeat_beacon(self) -> None:
        if self._socket:
            self._socket.broadcast(*self._last_sent)

    def has_new_beacon(self, state: ClusterState) -> bool:
        """Return whether a peer's beacon has arrived since the last call or round."""
        new = self._socket.received() if self._socket else []
        self._unread += new
        return any(self._beacons.is_from_peer(beacon, state.secret, keys_in_force(state)) for beacon in new)

    @property
    def has_contact(self) -> bool | None:
        """Return whether a peer answers on the public network, or None if none is known to send beacons."""
        is_expected = self._socket and self._leases.link_reports()
        return self._beacons.has_contact if is_expected else None

    def peers(self, state: ClusterState) -> dict[str, Reach]:
        """Return the Reach of each other load balancer that has reported recently."""
        oldest_ms = self._clock.monotonic_ms() - REPORT_LIFETIME_MS
        reaches = {peer: reach for peer, (reach, at_ms) in self._from_beacons.items() if at_ms > oldest_ms}
        reaches |= {peer: _decode(sent) for peer, sent in self._leases.link_reports().items() if sent}
        return {peer: reach for peer, reach in reaches.items() if peer in state.load_balancers}

    def close(self) -> None:
        if self._socket:
            self._socket.close()
            self._socket = None


@lru_cache(maxsize=8)
def _encode(reach: Reach) -> bytes:
    return to_message(reach, pb.Reach).SerializeToString()


@lru_cache(maxsize=16)
def _decode(encoded: bytes) -> Reach:
    """Read a Reach whose signature has been checked."""
    return from_message(Reach, pb.Reach.FromString(encoded))
