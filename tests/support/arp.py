"""Sends ARP requests for an address again and again, and records which machines reply."""

import socket
import struct
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from gale_lab import netns
from gale_lab.topology import Instance

REQUEST_INTERVAL_S = 0.02
ETH_P_ARP = 0x0806
BROADCAST = b"\xff" * 6
REQUEST, REPLY = 1, 2
ARP = struct.Struct("!HHBBH6s4s6s4s")


@dataclass(slots=True)
class ArpReplies:
    """ArpReplies holds the MAC addresses that replied to each request. Each request has its own sender address."""

    by_request: list[set[bytes]] = field(default_factory=list)

    @property
    def twice(self) -> int:
        """Count the requests to which more than one machine replied."""
        return sum(len(macs) > 1 for macs in self.by_request)

    @property
    def answered(self) -> int:
        return sum(bool(macs) for macs in self.by_request)


@contextmanager
def sending_arp_requests(client: Instance, interface: str, address: str) -> Iterator[ArpReplies]:
    """Send ARP requests from `client` until the block ends."""
    answers, ended = ArpReplies(), threading.Event()
    with netns.inside(client.namespace, lambda: socket.socket(socket.AF_PACKET, socket.SOCK_RAW)) as link:
        link.bind((interface, ETH_P_ARP))
        link.settimeout(REQUEST_INTERVAL_S)
        own = link.getsockname()[4]

        def send_requests() -> None:
            while not ended.is_set():
                number = len(answers.by_request)
                answers.by_request.append(set())
                # A sender address in 127.0.0.0/8 does not get an entry in any neighbour table.
                sender = (0x7F000000 + number + 1).to_bytes(4, "big")
                body = ARP.pack(1, 0x0800, 6, 4, REQUEST, own, sender, bytes(6), socket.inet_aton(address))
                link.send(BROADCAST + own + struct.pack("!H", ETH_P_ARP) + body)
                receive_replies()
                ended.wait(REQUEST_INTERVAL_S)
            receive_replies()

        def receive_replies() -> None:
            try:
                while True:
                    frame = link.recv(100)
                    _, _, _, _, operation, mac, replied_for, _, requester = ARP.unpack_from(frame, 14)
                    number = int.from_bytes(requester, "big") - 0x7F000001
                    if (
                        operation == REPLY
                        and replied_for == socket.inet_aton(address)
                        and 0 <= number < len(answers.by_request)
                    ):
                        answers.by_request[number].add(mac)
            except TimeoutError:
                return

        thread = threading.Thread(target=send_requests)
        thread.start()
        try:
            yield answers
        finally:
            ended.set()
            thread.join()
