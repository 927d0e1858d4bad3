"""Test that a RST or FIN ends an established flow only if its sequence numbers fit the connection."""

import socket
import time
from contextlib import closing

import pytest

from tests.packet.balancer import Balancer, Table
from tests.packet.live import WEB, send_both_directions, started
from tests.packet.network import PUBLIC, Network, eventually
from tests.packet.oracle.parse import RST
from tests.packet.packets import FrameBuilder
from tests.packet.raw_client import RawClient

CLIENT_NEXT, NODE_NEXT = (1 << 32) - 500, 7_000_003  # The client's numbers are about to wrap.


class Connection:
    """A Connection is an established flow. `shift` is a segment's distance from the expected sequence number."""

    def __init__(self, balancer: Balancer, builder: FrameBuilder) -> None:
        self.balancer, self.builder = balancer, builder
        self.client("S", -1)
        balancer.private(builder.from_node("SA", seq=NODE_NEXT - 4, ack=CLIENT_NEXT))
        balancer.public(builder.from_client(seq=CLIENT_NEXT, ack=NODE_NEXT - 3))
        self.node("A", -3, payload=b"220")

    def client(self, flags: str, shift: int = 0) -> str:
        sent = self.builder.from_client(flags, seq=(CLIENT_NEXT + shift) % (1 << 32), ack=NODE_NEXT)
        return self.balancer.public(sent).verdict

    def node(self, flags: str, shift: int = 0, ack: int = CLIENT_NEXT, payload: bytes = b"") -> str:
        return self.balancer.private(
            self.builder.from_node(flags, seq=NODE_NEXT + shift, ack=ack, payload=payload)
        ).verdict

    @property
    def ended(self) -> bool:
        """Both tables must agree."""
        (state,) = {"ended" in table.entries()[0].flags for table in (self.balancer.flows, self.balancer.returns)}
        return state


@pytest.fixture(params=[4, 6])
def connection(balancer: Balancer, request: pytest.FixtureRequest) -> Connection:
    return Connection(balancer, FrameBuilder(request.param))


def test_resets_with_wrong_numbers_are_forwarded_and_end_nothing(connection: Connection) -> None:
    for shift in (-1, -1_000, 100_000, 1 << 31):
        assert (connection.client("R", shift), connection.client("RA", shift)) == ("forwarded", "forwarded")
    for shift in (-100_000, 100_000, 1 << 30):
        assert (connection.node("R", shift), connection.node("RA", shift, ack=1 << 30)) == ("returned", "returned")
    assert not connection.ended


def test_an_exact_reset_ends_the_flow_although_data_crosses_it(connection: Connection) -> None:
    connection.client("R")
    connection.node("A", payload=b"more of the download")
    assert connection.ended


def test_a_reset_may_have_the_number_of_the_fin_before_it(connection: Connection) -> None:
    connection.client("FA")
    connection.node("A", ack=CLIENT_NEXT + 1)
    connection.client("R")
    assert connection.ended


def test_a_challenge_ack_revives_the_flow_after_a_reset_in_the_window(connection: Connection) -> None:
    connection.client("R", 1_000)
    assert connection.ended
    connection.node("A")
    assert not connection.ended


@pytest.mark.parametrize(("flags", "shift"), [("R", 0), ("R", -3), ("RA", 1_000_000)])
def test_a_nodes_own_reset_ends_the_flow(connection: Connection, flags: str, shift: int) -> None:
    connection.node(flags, shift)
    assert connection.ended


def test_an_out_of_window_fin_does_not_end_a_half_closed_connection(connection: Connection) -> None:
    connection.node("FA")
    connection.client("FA", 1 << 30)
    assert not connection.ended
    connection.client("FA", 2_000_000)
    assert connection.ended


def test_any_reset_counts_while_the_numbers_are_unknown(connection: Connection) -> None:
    """That is so after a restart of gale-lb, until the node sends again."""
    (entry,) = connection.balancer.returns.entries()
    connection.balancer.table("sequences").update(entry.index, bytes(8))
    connection.client("R", 1 << 30)
    assert connection.ended


def test_between_real_stacks_only_real_resets_end_flows(net: Network) -> None:
    with closing(started(net)) as dataplane:
        returns = Table(dataplane._program.maps["returns"])

        def ended() -> list[bool]:
            return ["ended" in entry.flags for entry in returns.entries()]

        with net.connection() as (client, server):
            send_both_directions(client, server, b"hello")
            with closing(RawClient(net, PUBLIC, WEB, client.getsockname()[1])) as spoofer:
                spoofer.send(RST, 12_345)
            time.sleep(0.1)
            assert ended() == [False]
            assert send_both_directions(client, server, b"again") == (b"again", b"again")
            server.sendall(bytes(100_000))
            client.recv(1, socket.MSG_PEEK)
            client.close()  # Unread data makes this a reset.
            eventually(lambda: ended() == [True], 60)
