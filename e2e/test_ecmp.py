"""Tests ECMP with the manual's configurations for BIRD. The filters are also tested with FRR.

Every load balancer announces the same address, and a router spreads connections across them.
"""

import re
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path

import pytest

from e2e.day.bgp.routing import DAEMONS, OFFERED, Routing
from e2e.day.bgp.site import ADDRESSES, RoutedSite
from gale.core.floating.assignment import SOURCELESS_MS
from gale_lab.cluster import Lab
from gale_lab.topology import MTU, NODE_HTTP_PORT
from tests.support import clients
from tests.support.clients import assert_intact
from tests.support.commands import needs
from tests.support.connections import listen, open_socket, service_addresses, serving
from tests.support.ctl import Ctl
from tests.support.faults import HostFaults
from tests.support.floating import is_leader, wait_for_standbys
from tests.support.labs import ROUTED, lab_prefix
from tests.support.listed_nodes import await_programs, edit
from tests.support.timeouts import readable
from tests.support.waiting import STARTS_WITHIN_S, until, until_equal, until_shown

pytestmark = [pytest.mark.release, needs("bird")]

OPTIONS = ROUTED
PAGE = Path(__file__).parents[1] / "docs/BGP.md"
LOAD_BALANCERS = {"lb-0": "10.77.1.10", "lb-1": "10.77.1.11", "lb-2": "10.77.1.12"}
ROUTER, SERVICE = "10.77.1.200", "10.77.9.50"
"""The lab's client acts as the router here."""
LAB_ADDRESSES = dict(
    zip(
        ("198.51.100.20", "203.0.113.1", "203.0.113.2", "203.0.113.3", "203.0.113.4"),
        (SERVICE, ROUTER, *LOAD_BALANCERS.values()),
        strict=True,
    )
)
FLOWS = 100


def with_lab_addresses(text: str) -> str:
    return re.sub(r"(203\.0\.113|198\.51\.100)\.\d+", lambda match: LAB_ADDRESSES[match[0]], text)


@pytest.fixture
def routing_daemons(lab: Lab, tmp_path: Path) -> Iterator[None]:
    """Run BIRD on each load balancer and on the router, configured as on the page."""
    lb_config, routers = re.findall(r"```text\n(router id .*?)```", PAGE.read_text(), re.DOTALL)
    with ExitStack() as stack:
        for name, address in {**LOAD_BALANCERS, "client": ROUTER}.items():
            file = tmp_path / f"{name}.conf"
            own = re.sub(r"203\.0\.113\.2\b", address, lb_config)
            file.write_text(with_lab_addresses(routers if name == "client" else own))
            bird = ["bird", "-f", "-c", str(file), "-s", str(file.with_suffix(".ctl"))]
            stack.enter_context(serving(lab, name, bird, file.with_suffix(".log")))
        yield


def missing_next_hops(lab: Lab, *names: str) -> str | None:
    """Return None once the router's next hops are exactly these load balancers."""
    routes = lab.run("client", ["ip", "route", "show", SERVICE, "proto", "bird"]).stdout
    gateways = set(re.findall(r"via (\S+)", routes))
    return None if gateways == {LOAD_BALANCERS[name] for name in names} else f"{names}, not {routes}"


@pytest.mark.discards
def test_connections_survive_when_the_router_redistributes_them(
    lab: Lab, routing_daemons: None, faults: HostFaults, tmp_path: Path
) -> None:
    lab.run("client", ["ip", "route", "delete", SERVICE])  # Remove the static route that the lab has added.
    lab.run("client", ["sysctl", "net.ipv4.fib_multipath_hash_policy=1"])
    # A load balancer that has lost its source address in a stall gets one again only after SOURCELESS_MS.
    until(lambda: missing_next_hops(lab, *LOAD_BALANCERS), STARTS_WITHIN_S + SOURCELESS_MS / 1_000)
    sessions = partial(lab.run, "client", ["birdc", "-s", f"{tmp_path}/client.ctl", "show", "bfd", "sessions"])
    until_equal(lambda: sessions().stdout.count(" Up "), len(LOAD_BALANCERS), STARTS_WITHIN_S)
    wait_for_standbys(lab)
    with clients.flows(lab, f"{SERVICE}:8080", FLOWS) as flows:
        faults.power_off("lb-1")
        until(lambda: missing_next_hops(lab, "lb-0", "lb-2"), STARTS_WITHIN_S)
        assert_intact(flows, within_s=STARTS_WITHIN_S)

        lab.stop("lb-2")
        until(lambda: missing_next_hops(lab, "lb-0"), STARTS_WITHIN_S)
        assert_intact(flows, within_s=STARTS_WITHIN_S)


@needs("vtysh")
@pytest.mark.parametrize("daemon", DAEMONS)
def test_the_routing_daemon_announces_only_the_service_and_takes_no_route(daemon: str) -> None:
    site = RoutedSite(lab_prefix("gale-bgp"))
    with ExitStack() as stack:
        site.down()
        stack.callback(site.down)
        site.build()
        routing, lb, router = Routing(site, daemon), site.hosts["lb-0"], site.hosts["router"]
        routing.start("lb-0")
        for address in ADDRESSES.values():
            lb.shell(f"ip address add {address} dev lo")
        until(lambda: None if routing.has_routes("lb-0") else "both routes", STARTS_WITHIN_S)
        time.sleep(3)
        birdc = ["birdc", "-s", "/run/bird.ctl", "show", "route"]
        for version, offered in OFFERED.items():
            assert offered in router.run([*birdc, "export", f"lb_0_v{version}"]).stdout
            assert lb.shell(f"ip -{version} route show {offered}") == ""
            taken = router.run([*birdc, "protocol", f"lb_0_v{version}"]).stdout
            assert re.findall(r"(?m)^(\S+)/\d+ ", taken) == [str(ADDRESSES[version])]


def withdrawals(lab: Lab, name: str) -> int:
    return lab.log(name).count("public addresses are not announced")


def announces(lab: Lab, name: str) -> bool:
    return f" {SERVICE}/" in lab.run(name, ["ip", "address", "show", "lo"]).stdout


@pytest.mark.discards
def test_only_a_machine_that_cannot_serve_withdraws_its_routes(lab: Lab, faults: HostFaults) -> None:
    """A paused leader and a cut private link both make a lease late."""
    until(lambda: None if all(announces(lab, name) for name in LOAD_BALANCERS) else "all routes", STARTS_WITHIN_S)
    before = {name: withdrawals(lab, name) for name in LOAD_BALANCERS}
    for pause_s in (0.7, 3):
        leader = next(name for name in LOAD_BALANCERS if is_leader(lab, name))
        faults.pause(leader)
        time.sleep(pause_s)
        faults.resume(leader)
        time.sleep(2)
        others = sorted(LOAD_BALANCERS.keys() - {leader})
        assert [withdrawals(lab, name) - before[name] for name in others] == [0, 0], f"a pause of {pause_s} s"
        before[leader] = withdrawals(lab, leader)

    cut, survivor = others
    faults.cut(cut)
    until(lambda: "its withdrawal" if announces(lab, cut) else None, 1.5)
    faults.power_off(leader)
    time.sleep(6)
    assert (announces(lab, survivor), withdrawals(lab, survivor)) == (True, before[survivor]), "it has no quorum"


DATAGRAMS = replace(ROUTED, modes=("l4",), udp=True, ipv6=True, far_mtu=MTU)
"""The client `far` is behind the router `gate-near`, which gets its fragments one by one."""
UDP_PORTS = {"hash": 4_001, "round_robin": 4_002}
UDP_SERVICE = """
[[service]]
name = "{0}"
balance = "{0}"
port = {1}
protocols = ["udp"]
check = {{ http = "/", port = {2} }}
"""
SMALL, LARGE = 200, 4_000


def spread_over(lab: Lab, *names: str) -> None:
    """Let the router hash by addresses and ports. Policy 1 would use the hash that the client's socket has left."""
    for version, address in lab.topology.lbs[0].serves:
        hashing = f"net.ipv{version}.fib_multipath_hash"
        lab.run("gate-near", ["sysctl", f"{hashing}_fields=0x37", f"{hashing}_policy=3"]).check_returncode()
        gateways = (lab.topology.instance(name).address(lab.topology.layout.front, version) for name in names)
        next_hops = [word for gateway in gateways for word in ("nexthop", "via", str(gateway))]
        lab.run("gate-near", ["ip", "route", "replace", address, *next_hops]).check_returncode()


def exchange(lab: Lab, to: tuple[str, int], servers: list[socket.socket], *flights: tuple[int, ...]) -> set[object]:
    """Send each flight's datagrams at once, and wait for their answers. Return the servers and the sources they saw."""
    seen = set[object]()
    with open_socket(lab, "far", to[0], socket.SOCK_DGRAM) as client:
        client.connect(to)
        for flight in flights:
            for size in flight:
                client.send(bytes(size))
            for _ in flight:
                reached = readable(servers, client.gettimeout())
                assert reached, f"a datagram of {flights} to {to} is lost"
                source = reached[0].recvfrom(LARGE)[1]
                seen.add((servers.index(reached[0]), source))
                reached[0].sendto(b"answer", source)
                client.recv(100)
    return seen


def assert_flows_stay_whole(lab: Lab) -> None:
    shapes = (
        [(SMALL,), (LARGE,), (SMALL,)],
        [(LARGE,), (SMALL,), (LARGE,)],
        [(SMALL, LARGE, SMALL)],
        [(LARGE, SMALL, LARGE, SMALL)],
    )
    for port in UDP_PORTS.values():
        with ExitStack() as stack:
            servers = [
                stack.enter_context(listen(lab, node, port, socket.SOCK_DGRAM)) for node in sorted(clients.nodes(lab))
            ]
            for address in service_addresses(lab):
                for flights in shapes:
                    seen = [exchange(lab, (address, port), servers, *flights) for _ in range(30)]
                    assert [flow for flow in seen if len(flow) > 1] == [], (address, port, flights)
                    assert len({server for ((server, _),) in seen}) > 1


@pytest.mark.discards
@pytest.mark.parametrize(
    "layout",
    [
        pytest.param("two arms", marks=pytest.mark.lab(DATAGRAMS)),
        pytest.param("one arm", marks=pytest.mark.lab(replace(DATAGRAMS, one_arm=True, hook="tc"))),
    ],
)
def test_a_young_udp_flow_with_fragments_has_one_server_and_one_source(
    lab: Lab, faults: HostFaults, layout: str
) -> None:
    edit(
        lab, lambda text: text + "".join(UDP_SERVICE.format(*service, NODE_HTTP_PORT) for service in UDP_PORTS.items())
    )
    for name, balance in product(LOAD_BALANCERS, UDP_PORTS):
        until_shown(partial(Ctl.of(lab, name), f"service show {balance}", code=None), "3 healthy", STARTS_WITHIN_S)
    await_programs(lab)
    until(lambda: None if all(announces(lab, name) for name in LOAD_BALANCERS) else "all routes", STARTS_WITHIN_S)
    wait_for_standbys(lab)
    spread_over(lab, *LOAD_BALANCERS)
    assert_flows_stay_whole(lab)

    lost = next(name for name in LOAD_BALANCERS if not is_leader(lab, name))
    faults.power_off(lost)
    spread_over(lab, *(LOAD_BALANCERS.keys() - {lost}))
    time.sleep(2)
    assert_flows_stay_whole(lab)
