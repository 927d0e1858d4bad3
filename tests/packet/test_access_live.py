"""Send unusual frames from a banned client to a service whose port a server on the load balancer also uses."""

import struct
from contextlib import closing

import pytest

from gale.dataplane.encoding.address import plain
from gale.dataplane.encoding.packets import PROTOCOL_UDP, frame
from tests.packet.balancer import mac
from tests.packet.live import DNS, started
from tests.packet.network import CLIENT, NODE, PUBLIC, Network, raw_socket
from tests.packet.two_balancers import mac_of
from tests.support.timeouts import is_readable

pytestmark = pytest.mark.thorough("it loads programs of its own")

BROADCAST, PRIORITY_TAG = b"\xff" * 6, b"\x81\x00\x00\x00"


@pytest.mark.parametrize("interface", ["public", "private"])
def test_no_frame_leads_a_banned_client_to_a_local_server(net: Network, interface: str) -> None:
    host, client = (net.client, CLIENT) if interface == "public" else (net.node, NODE)
    sender = raw_socket(host)
    packet = plain(client), plain(PUBLIC), PROTOCOL_UDP, struct.pack("!4H", 999, DNS, 9, 0) + b"x"
    frames = [
        frame(destination + sender.getsockname()[4] + PRIORITY_TAG * tags, *packet)
        for destination in (mac(mac_of(net, interface)), BROADCAST)
        for tags in (0, 1, 2, 3, 5)
    ]
    with sender, net.datagrams(net.balancer, "0.0.0.0", DNS) as server:
        for sent in frames:
            sender.send(sent)
            assert server.recv(9) == b"x", "without gale, the kernel accepts every frame"
        with closing(started(net)) as dataplane:
            dataplane._maps.access.set_bans(0, {client})
            for sent in frames:
                sender.send(sent)
            assert not is_readable(server, 0.3)
            assert dataplane.verdicts()["banned"] + dataplane.verdicts()["malformed"] == len(frames)
