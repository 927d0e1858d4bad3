"""Watches the links of machines for packets that should have gone through a tunnel."""

import socket
import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager

from gale_lab import netns
from gale_lab.topology import Topology
from tests.support.waiting import until

_SO_RCVBUFFORCE, _BUFFER = 33, 1 << 26  # The option's number comes from asm-generic/socket.h.


class Wiretap:
    """A Wiretap collects the unencrypted packets to or from these networks that machines send on their links."""

    def __init__(self, sniffer: socket.socket, ports: set[str], networks: tuple[bytes, ...]) -> None:
        self._sniffer, self._ports, self._networks = sniffer, ports, networks
        self.seen = self._proofs = 0
        self.clear: list[tuple[str, str]] = []
        self.running = True

    def listen(self) -> None:
        while self.running:
            try:
                frame, (interface, protocol, kind, *_) = self._sniffer.recvfrom(2048)
            except TimeoutError:
                continue
            if interface not in self._ports or kind == socket.PACKET_OUTGOING:
                continue
            self.seen += 1
            source, destination = {0x0800: ((12, 16), (16, 20)), 0x86DD: ((8, 24), (24, 40))}.get(
                protocol, ((0, 0), (0, 0))
            )
            ends = [frame[slice(*end)] for end in (source, destination)]
            if any(end.startswith(network) for end in ends for network in self._networks):
                if self._is_proof(frame, destination[1]):
                    self._proofs += 1
                else:
                    self.clear.append((interface, frame[:60].hex()))

    @staticmethod
    def _is_proof(packet: bytes, header: int) -> bool:
        """Return whether this is a test datagram: one line feed to port 9. It may arrive long after it was sent."""
        return packet[header + 2 : header + 4] == (9).to_bytes(2) and packet[header + 8 :] == b"\n"

    def assert_detects_leaks(self, send: Callable[[], bool]) -> None:
        """Prove that the tap sees unencrypted packets, by letting `send` emit one with `echo >/dev/udp/…/9`."""
        before = self._proofs

        def missing() -> str | None:
            assert send()
            return None if self._proofs > before else "a packet that leaves in clear"

        until(missing, within_s=10)


@contextmanager
def wiretap(topology: Topology, names: Collection[str], networks: tuple[bytes, ...]) -> Iterator[Wiretap]:
    """Watch the links of these machines. `networks` has the prefixes of addresses that only tunnels may carry."""

    def opened() -> socket.socket:
        return socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(0x0003))

    machines = [topology.instance(name) for name in names]
    ports = {topology.port(machine, link.interface) for machine in machines for link in machine.links}
    with netns.inside(topology.switch_namespace, opened) as sniffer:
        sniffer.settimeout(0.1)
        sniffer.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER)
        tap = Wiretap(sniffer, ports, networks)
        thread = threading.Thread(target=tap.listen)
        thread.start()
        try:
            yield tap
        finally:
            tap.running = False
            thread.join()
