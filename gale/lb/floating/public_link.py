"""Checks that the public link carries frames in both directions. The rules are in core/floating/link_check.py."""

import math
from collections.abc import Callable

from gale.core.floating.link_check import ROUND_MS, SILENT, Beacons, LinkCheck
from gale.dataplane.floating.beacon_socket import BeaconSocket
from gale.lb.controller import Controller
from gale.lb.feature import Feature
from gale.pacing import REST_MAX_MS, until_multiple_s

CLIENT_VERDICTS = ("forwarded", "opened", "bridged", "tunnelled", "stayed", "cookie_sent")


class PublicLinkMonitor(Feature):
    """PublicLinkMonitor makes a load balancer with a silent public link ineligible for floating addresses.

    It does nothing if the addresses are routed, because the load balancers then need not share a link.
    """

    name = "link check"

    def __init__(self, controller: Controller, interface: Callable[[], str]) -> None:
        super().__init__(controller.clock)
        self._controller = controller
        self._interface = interface
        self._socket: BeaconSocket | None = None
        self._beacons = Beacons(controller.address)
        self._check = LinkCheck()
        self._rounds = self.add_job(self._round, REST_MAX_MS)
        self._client_packets = 0

    def _round(self) -> None:
        controller, state, now_ms = self._controller, self._state, self._clock.monotonic_ms()
        peers = state.load_balancers.keys() - {controller.address}
        if not (peers and state.secret and any(not address.routed for address in state.shared.floating)):
            controller.conditions.clear(SILENT)
            self._close_socket()
            return
        self._rounds.start()
        self._rounds.request(until_multiple_s(ROUND_MS / 1_000, now_ms / 1_000))
        self._socket = self._socket or BeaconSocket()
        interface, leases = self._interface(), controller.consensus.leases
        self._socket.broadcast(interface, self._beacons.next_round(self._socket.received(), state.secret, now_ms))
        leases.report_link(peers, self._beacons.has_contact)
        finding = self._check.next_round(interface, self._beacons, leases.link_reports(), self._clients_arrive())
        controller.conditions.report(finding)
        if finding:
            controller.hurry()

    def idle_ms(self, now_ms: int) -> float:
        """Ask for no steps, because the event loop runs the rounds."""
        return math.inf

    def _clients_arrive(self) -> bool:
        """Return whether packets for a service have arrived since the last call."""
        verdicts = self._controller.dataplane.inspection.verdicts()
        before, self._client_packets = self._client_packets, sum(verdicts.get(name, 0) for name in CLIENT_VERDICTS)
        return self._client_packets > before

    def close(self) -> None:
        super().close()
        self._close_socket()

    def _close_socket(self) -> None:
        if self._socket:
            self._socket.close()
            self._socket = None
