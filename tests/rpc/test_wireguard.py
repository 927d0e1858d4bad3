"""Tests gale-ctl wireguard status over real gRPC."""

import json
import time

import pytest

from gale.core.state.commands import Admit
from gale.core.wireguard.peers import PeerState, WireGuardPeer
from tests.rpc.box import load_balancer
from tests.rpc.ctl import ctl
from tests.rpc.wireguard import NODE, OFFERED, OTHER, FakeWireGuard


def peers(handshake_s: int) -> dict[str, PeerState]:
    """Return the peers for a load balancer, for a node, and for a new key that this node has offered."""
    return {
        OTHER: PeerState(
            WireGuardPeer(OTHER, frozenset(["10.99.0.2/32"]), "198.51.100.3:51820"), int(time.time()), 5, 6
        ),
        NODE: PeerState(
            WireGuardPeer(NODE, frozenset(["fd00::4/128", "10.99.0.4/32"]), "203.0.113.9:1024"), handshake_s, 7, 8
        ),
        OFFERED: PeerState(WireGuardPeer(OFFERED)),
    }


async def test_tunnels_are_shown_with_the_names_of_their_peers() -> None:
    wireguard = FakeWireGuard(peers(int(time.time()) - 100))
    async with load_balancer(wireguard=wireguard) as box:
        await box.operator.commit_command(Admit(0, "web-1", NODE, "10.99.0.4"))
        (part,) = json.loads(await ctl(box, "wireguard", "status", "-o", "json"))
        assert [
            (peer["name"], peer["addresses"], peer["endpoint"], peer["received_bytes"], peer["sent_bytes"], peer["key"])
            for peer in part["peers"]
        ] == [
            ("10.99.0.2", ["10.99.0.2"], "198.51.100.3:51820", 5, 6, OTHER),
            ("web-1", ["10.99.0.4", "fd00::4"], "203.0.113.9:1024", 7, 8, NODE),
        ]
        assert 100 <= part["peers"][1]["handshake_age_s"] < 180
        assert "web-1" in await ctl(box, "wireguard", "status")


@pytest.mark.parametrize(("handshake_s", "shown"), [(0, "none"), (1_000, "s ago")])
async def test_a_dead_tunnel_gives_exit_code_1(handshake_s: int, shown: str) -> None:
    async with load_balancer(wireguard=FakeWireGuard(peers(handshake_s))) as box:
        assert shown in await ctl(box, "wireguard", "status", code=1)


async def test_an_interface_that_does_not_answer_is_named() -> None:
    async with load_balancer(wireguard=FakeWireGuard(broken="wireguard-go does not answer")) as box:
        assert "wireguard-go does not answer" in await ctl(box, "wireguard", "status", code=1)


async def test_the_status_is_refused_without_a_wireguard_network() -> None:
    async with load_balancer() as box:
        assert "see [private_interface.wireguard]" in await ctl(box, "wireguard", "status", code=1)
