"""Send unusual frames from a banned client to a service whose port a server on the load balancer also uses."""

import socket
import struct
from contextlib import closing, suppress

import pytest

from gale.dataplane.encoding.address import plain
from gale.dataplane.encoding.packets import PROTOCOL_UDP, frame
from tests.packet.live import DNS, started
from tests.packet.network import CLIENT, NODE, PUBLIC, Network, namespace
from tests.support.timeouts import WAIT_S

pytestmark = pytest.mark.thorough("it loads programs of its own")

BROADCAST, PRIORITY_TAG = b"\xff" * 6, b"\x81\x00\x00\x00"


@pytest.mark.parametrize("interface", ["public", "private"])
def test_no_frame_leads_a_banned_client_to_a_local_server(net: Network, interface: str) -> None:
    host, client = (net.client, CLIENT) if interface == "public" else (net.node, NODE)
    with namespace(net.balancer), socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as probe:
        probe.bind((interface, 0))
        balancer_mac = probe.getsockname()[4]
    with namespace(host):
        sender = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
        sender.bind(("eth0", 0))
    ethernet_headers = [
        mac + sender.getsockname()[4] + PRIORITY_TAG * tags
        for mac in (balancer_mac, BROADCAST)
        for tags in (0, 1, 2, 3, 5)
    ]

    def send_all() -> None:
        for ethernet_header in ethernet_headers:
            sender.send(
                frame(
                    ethernet_header,
                    plain(client),
                    plain(PUBLIC),
                    PROTOCOL_UDP,
                    struct.pack("!4H", 999, DNS, 9, 0) + b"x",
                )
            )

    with sender, net.datagrams(net.balancer, "0.0.0.0", DNS, WAIT_S) as server:
        send_all()
        assert [server.recv(9) for _ in ethernet_headers] == [b"x"] * len(ethernet_headers), (
            "without gale, the kernel accepts every frame"
        )
        with closing(started(net)) as dataplane:
            dataplane._maps.access.set_bans(0, {client})
            send_all()
            server.settimeout(0.3)
            received = b""
            with suppress(TimeoutError):
                received = server.recv(9)
            assert not received
            assert dataplane.verdicts()["banned"] + dataplane.verdicts()["malformed"] == len(ethernet_headers)
