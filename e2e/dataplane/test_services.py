"""Tests that one edited file and one reload change all load balancers, without disturbing other services."""

import socket
from contextlib import ExitStack

import pytest

from gale_lab.cluster import Lab
from gale_lab.topology import NODE_HTTP_PORT
from tests.support import clients
from tests.support.clients import assert_intact, assert_no_failures
from tests.support.commands import run
from tests.support.connections import Endpoint, connect, open_socket, service_addresses
from tests.support.ctl import Ctl
from tests.support.labs import CLUSTER, VIRTUAL
from tests.support.listed_nodes import await_programs, edit, member_counts
from tests.support.reconfigure import reconfigure, reconfigured, without_firewalls
from tests.support.startup import start
from tests.support.timeouts import readable
from tests.support.waiting import STARTS_WITHIN_S, until, until_equal, until_found

pytestmark = pytest.mark.release

OPTIONS = VIRTUAL
SHOP = f"""
[[service]]
name = "shop"
addresses = ["10.77.1.10", "10.77.1.11", "10.77.1.12"]
port = 7000
nodes = ["node-1:{NODE_HTTP_PORT}"]
"""
FLOATING = f"""
[[floating_address]]
public = ["10.77.1.61"]
source = ["10.77.2.61"]
ranges = ["10.77.1.64/30"]

[[service]]
name = "floats"
addresses = ["10.77.1.61", "10.77.1.65"]
port = 7001
target_port = {NODE_HTTP_PORT}
"""
TUNNELLED = f"""
[[floating_address]]
public = ["10.77.1.60"]

[[service]]
name = "tunnelled"
addresses = ["10.77.1.60"]
port = {NODE_HTTP_PORT}
mode = "l3"
"""
IMPOSSIBLE = """
[[service]]
name = "six"
addresses = ["2001:db8::80"]
port = 7002
"""


def until_served(lab: Lab, *endpoints: str, served: bool = True) -> None:
    def missing() -> str | None:
        lab.check_running()
        for endpoint in endpoints:
            if (clients.missing_answer(lab, endpoint, 20) is None) != served:
                return f"{endpoint} is served: {served}"
        return None

    until(missing, STARTS_WITHIN_S)


def count_replacements(lab: Lab) -> int:
    return sum(lab.log(lb.name).count("new programs") for lb in lab.topology.lbs)


@pytest.mark.lab(CLUSTER)
def test_a_service_that_cannot_work_is_reported_and_disturbs_no_other(lab: Lab) -> None:
    replacements = count_replacements(lab)

    def missing_report() -> str | None:
        words = "service six: 2001:db8::80 in mode l4 needs an IPv6 address"
        status = Ctl.of(lab, "lb-1").json("cluster status", code=(0, 1))
        return None if all(words in str(lb) for lb in status["load_balancers"]) else words

    with lab.traffic(rate=10) as traffic, clients.flows(lab, lab.topology.endpoints[1], 10) as old:
        with reconfigured(lab):
            edit(lab, lambda text: text + IMPOSSIBLE + SHOP)
            until_served(lab, *(f"{lb.public}:7000" for lb in lab.topology.lbs))
            until(missing_report, STARTS_WITHIN_S, pause_s=0.1)
            assert count_replacements(lab) == replacements
        assert_intact(old)
    assert_no_failures(traffic)


@pytest.mark.discards
def test_services_and_floating_addresses_come_and_go(lab: Lab) -> None:
    reconfigure(lab, modes=("l4", "l2"))  # The nodes must set up their tunnels when the service in l3 is added.
    file, names = lab.store.config("lb-0"), [lb.name for lb in lab.topology.lbs]
    first, shop = file.read_text(), [f"{lb.public}:7000" for lb in lab.topology.lbs]

    def reload(*tables: str) -> None:
        edit(lab, lambda _: first + "".join(tables))

    untouched = [clients.endpoint_of(lab, mode, 4, name) for mode in lab.options.modes for name in names]
    replacements = count_replacements(lab)
    with (
        without_firewalls(lab),
        lab.traffic(untouched, rate=10) as traffic,
        clients.flows(lab, untouched[1], 10) as old,
    ):
        reload(SHOP)
        until_served(lab, *shop)
        assert clients.curl(lab, shop[2], 10) == {"node-1": 10}
        assert count_replacements(lab) == replacements

        reload(SHOP, FLOATING)
        until_served(lab, "10.77.1.61:7001", "10.77.1.65:7001")
        with clients.flows(lab, shop[1], 10) as new, clients.flows(lab, "10.77.1.61:7001", 10) as floating:
            reload(TUNNELLED, SHOP, FLOATING)
            until_served(lab, f"10.77.1.60:{NODE_HTTP_PORT}")
            lab.stop("lb-1")
            start(lab, "lb-1")  # Its own file has none of these changes.
            reload(SHOP, FLOATING)
            until_served(lab, f"10.77.1.60:{NODE_HTTP_PORT}", served=False)
            assert_intact(new, floating)

        reload()
        until_served(lab, *shop, "10.77.1.61:7001", served=False)
        machines = [*names, "node-0"]
        until_equal(lambda: [name for name in machines if "10.77.1.6" in run(lab, name, "ip address")], [], 60)
        assert_intact(old)
    assert_no_failures(traffic)


def echoing_node(lab: Lab, mode: str, version: int, to: Endpoint) -> str:
    """Send datagrams from the client until a node gets one, let that send it back, and return its name."""
    with ExitStack() as stack, connect(lab, "client", to, socket.SOCK_DGRAM) as client:
        servers = {}
        for node in lab.topology.node_instances:
            server = stack.enter_context(open_socket(lab, node.name, to[0], socket.SOCK_DGRAM))
            server.bind((node.address("private", version) if mode == "l4" else to[0], to[1]))
            servers[server] = node.name
        (ready,) = until_found(lambda: client.send(b"?") and readable(servers, 1), f"a datagram to {to}", 20)
        ready.sendto(*ready.recvfrom(1))
        assert client.recv(1) == b"?"
        return servers[ready]


@pytest.mark.parametrize("mode", clients.MODES)
def test_a_clients_datagrams_to_a_range_of_ports_reach_one_node_and_return(lab: Lab, mode: str) -> None:
    """SIP with RTP needs this. e2e/pair/test_ftp.py has the same for TCP."""
    ports, addresses = (5060, *range(50_600, 50_610)), service_addresses(lab)
    keys = f'ports = [5060, "50600-50609"]\nprotocols = ["udp"]\naffinity = "client"\naddresses = {addresses}\n'
    with without_firewalls(lab), reconfigured(lab):
        edit(lab, lambda text: f'{text}\n[[service]]\nname = "sip"\nmode = "{mode}"\n{keys}')
        until_equal(lambda: member_counts(lab).get("sip"), 3, STARTS_WITHIN_S)
        await_programs(lab)
        for version, address in lab.topology.lbs[0].serves:
            assert len({echoing_node(lab, mode, version, (address, port)) for port in ports}) == 1
