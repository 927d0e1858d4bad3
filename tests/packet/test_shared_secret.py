"""Test the hash secret that load balancers share: a flow has the same index everywhere, and open flows survive."""

import asyncio
from contextlib import ExitStack
from dataclasses import replace

import pytest
from structlog.testing import capture_logs

from gale.dataplane import manager
from gale.dataplane.manager import DataplaneManager
from gale.dataplane.programs.program import Secrets
from gale.dataplane.replacing import attachment_monitor
from gale.dataplane.replacing.takeover import BUCKET_COLLISION
from gale.dataplane.settings import DataplaneSettings
from tests.packet.balancer import Balancer, hold_for_ever
from tests.packet.floating import FLOATING, OTHERS
from tests.packet.live import SETTINGS, add_node
from tests.packet.network import PUBLIC, PUBLIC6, Network
from tests.packet.packets import FrameBuilder
from tests.packet.restarts import OpenConnections, start_of, until

SECRET = bytes(range(32))
OWN = replace(SETTINGS, flows=1 << 16)  # The table is so large that ports seldom collide.
SHARED = replace(OWN, secret=SECRET)

pytestmark = [pytest.mark.thorough("it loads programs of its own"), pytest.mark.timeout(240)]


def test_a_flow_has_the_same_indexes_at_every_load_balancer(bpf: None) -> None:
    """The clients share a port. With other numbers for the listeners, each flow still gets the same SNAT port."""
    indexes = []
    for settings in (FLOATING, replace(FLOATING, source_address="10.0.0.2", source_address6="2001:db8:1::2"), OTHERS):
        balancer = Balancer(settings, with_dsr=False)
        hold_for_ever(settings, balancer.program.maps)
        for version in (4, 6):
            for client in range(7, 27):
                packet = FrameBuilder(version, "tcp").from_client("S", client=f"198.51.100.{client}")
                assert balancer.public(packet).verdict == "opened"
        tables = balancer.flows, balancer.returns
        indexes.append([{(flow.client, flow.source_port): flow.index for flow in table.entries()} for table in tables])
    assert indexes[0] == indexes[1]
    assert indexes[0][1].keys() == indexes[2][1].keys()
    assert len(indexes[0][1]) == 40


async def test_the_secret_is_adopted_while_gale_lb_runs(net: Network) -> None:
    agreed = [b""]
    with ExitStack() as stack:
        dataplane = following(stack, agreed)
        await until(dataplane, lambda: not dataplane.inspection.missing_preparation(()))
        connections = await asyncio.to_thread(OpenConnections, net, stack, [PUBLIC, PUBLIC6])
        assert not dataplane.awaits_secret
        agreed[0] = SECRET
        assert dataplane.awaits_secret
        await until(dataplane, lambda: dataplane.settled and not dataplane.awaits_secret)
        assert dataplane.settings == SHARED
        assert start_of(dataplane.inspection).secrets == Secrets.shared(SECRET)
        await asyncio.to_thread(connections.assert_alive)
        assert dataplane.inspection.verdicts()["no_flow"] == 0
        dataplane.close()

        again = following(stack, agreed)
        assert not again.awaits_secret, "the programs before had it"
        present = again._current
        await until(again, lambda: again.settings.secret == SECRET)
        assert again._current is present
        await asyncio.to_thread(connections.assert_alive)


def following(stack: ExitStack, agreed: list[bytes], settings: DataplaneSettings = OWN) -> DataplaneManager:
    dataplane = DataplaneManager(settings, lambda settings: settings, shared_secret=lambda: agreed[0])
    stack.callback(dataplane.close)
    add_node(dataplane)
    dataplane.attach()
    return dataplane


async def test_no_flow_is_given_up_for_the_secret(net: Network, monkeypatch: pytest.MonkeyPatch) -> None:
    """In a small table, IPv4 and IPv6 flows collide under the new secret. It is tried again once they are gone."""
    monkeypatch.setattr(manager, "SECRET_RETRY_S", 0.0)
    monkeypatch.setattr(attachment_monitor, "PAUSE_S", 0)
    small = replace(SETTINGS, flows=1 << 6)
    with ExitStack() as stack:
        agreed = [b""]
        dataplane = following(stack, agreed, small)
        await until(dataplane, lambda: not dataplane.inspection.missing_preparation(()))
        connection_sets = [
            await asyncio.to_thread(OpenConnections, net, stack, [PUBLIC, PUBLIC6], udp=False) for _ in range(30)
        ]
        agreed[0] = SECRET
        with capture_logs() as logs:
            await until(dataplane, lambda: any(entry.get("reason") == BUCKET_COLLISION for entry in logs))
        assert not dataplane.awaits_secret, "it may hold addresses as it is"
        assert dataplane.settings == small
        for connections in connection_sets:
            await asyncio.to_thread(connections.assert_alive)
        for name in ("flows", "returns"):
            dataplane._current._program.maps[name].clear()
        await until(dataplane, lambda: dataplane.settings.secret == SECRET)
