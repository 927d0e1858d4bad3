"""Tests what a cluster does with connections whose handshake gale has answered, and how it reports a SYN flood."""

from contextlib import ExitStack

import pytest

from e2e.outcomes.programs import forge
from gale_lab import netns
from gale_lab.cluster import Lab
from tests.packet.live import send_both_directions
from tests.support.both_ends import (
    PORT,
    SERVICE,
    Connection,
    assert_ended,
    connect_to_each,
    established,
    servers,
    set_service,
)
from tests.support.connections import service_endpoint, web_page
from tests.support.ctl import Ctl
from tests.support.faults import HostFaults
from tests.support.floating import wait_for_holder, wait_for_new_holder
from tests.support.labs import COLOCATED
from tests.support.timeouts import WAIT_S
from tests.support.waiting import STARTS_WITHIN_S, until, until_found

pytestmark = pytest.mark.release

OPTIONS = COLOCATED
NODES = ["node-0"]


def cookies_sent(lab: Lab, name: str) -> float:
    lines = web_page(lab, name, "/metrics").splitlines()
    return sum(float(line.split()[-1]) for line in lines if 'verdict="cookie_sent"' in line)


def assert_transfers(connections: list[Connection]) -> None:
    data = bytes(range(256)) * 400
    for connection in connections:
        assert send_both_directions(connection.client, connection.server, data) == (data, data)


def test_a_new_holder_carries_spliced_connections_and_can_reset_both_ends(lab: Lab, faults: HostFaults) -> None:
    """e2e/chaos has many more failovers, also with server names and with missed replication."""
    with servers(lab, NODES) as listening, ExitStack() as stack:
        set_service(lab, NODES, "--set syn_cookies=always")
        holder = wait_for_holder(lab)
        cookies = cookies_sent(lab, holder)
        connections = connect_to_each(lab, listening, stack)
        until_found(lambda: cookies_sent(lab, holder) >= cookies + len(connections), "too few cookies", WAIT_S)
        assert_transfers(connections)
        assert established(lab) == {connection.client.getsockname()[1] for connection in connections}

        faults.power_off(holder)
        assert_transfers(connections)
        wait_for_new_holder(lab, holder)
        faults.repair()
        lab.start(holder)
        lab.wait_routing(STARTS_WITHIN_S)
        Ctl.of(lab)(f"service change {SERVICE} idle_timeout=1s")
        assert_ended(lab, connections, "idle_timeout")


def test_a_flood_is_absorbed_and_reported(lab: Lab) -> None:
    def flood_until_reported() -> str | None:
        to = service_endpoint(lab, PORT)
        netns.inside(lab.topology.client.namespace, lambda: [forge(to) for _ in range(500)])
        return None if reported() else "no flood is reported"

    def reported() -> bool:
        return f'gale_service_syn_flood{{service="{SERVICE}"}} 1' in web_page(lab, holder, "/metrics")

    with servers(lab, NODES) as listening, ExitStack() as stack:
        set_service(lab, NODES, "--set syn_cookies=auto")
        before = connect_to_each(lab, listening, stack)
        holder = wait_for_holder(lab)
        ended = lab.log(holder).count("SYN flood has ended")
        assert not reported()
        until(flood_until_reported, STARTS_WITHIN_S, 0.1)
        assert f"SYN flood: many clients of service {SERVICE}" in str(Ctl.of(lab).json("cluster status"))
        assert_transfers([*before, *connect_to_each(lab, listening, stack)])
        until(lambda: "the flood is still reported" if reported() else None, STARTS_WITHIN_S, 0.1)
        until(lambda: None if lab.log(holder).count("SYN flood has ended") == ended + 1 else "one log line", 5)
