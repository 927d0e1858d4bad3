"""Test the packet path together with its host's other interfaces, own connections and firewall."""

import socket
import time
from contextlib import ExitStack, closing
from dataclasses import replace

import pytest

from gale.dataplane.host.records import PinnedUndoLog
from gale.dataplane.host.setup import detach
from gale.dataplane.listening import own_ports
from gale.dataplane.listening.own_ports import RESERVED, conflicts
from gale.dataplane.programs import program
from gale.dataplane.programs.pins import Pins
from gale.dataplane.settings import DataplaneSettings, Listener, Splicing
from gale.linux.host.reconcile import HostState, reconcile
from gale.linux.netlink import attach
from tests.packet.balancer import UNSHIFTED, Table, with_listeners
from tests.packet.live import (
    DNS,
    DNS_ON_NODES,
    SETTINGS,
    SIDES,
    WEB,
    WEB_ON_NODES,
    datagrams,
    exchange,
    remove_node,
    send_both_directions,
    started,
)
from tests.packet.network import (
    CLIENT,
    CLIENT6,
    NODE,
    PRIVATE,
    PRIVATE6,
    PUBLIC,
    PUBLIC6,
    Network,
    eventually,
    namespace,
    one_arm,
    run,
)
from tests.packet.restarts import start_of
from tests.packet.sockets import reset_at_close, vanish
from tests.packet.spliced import firewall
from tests.support.timeouts import WAIT_S

pytestmark = pytest.mark.thorough("each test builds a network")
DATA = bytes(range(256)) * 400


@pytest.mark.release
@pytest.mark.parametrize("interface", ["private", "br.0"])
def test_nodes_behind_another_interface_are_served(net: Network, interface: str) -> None:
    if interface != "private":
        net.bridge(interface, "private", (PRIVATE, PRIVATE6))
    one_interface = replace(SETTINGS, private_interface="public")
    started(net, one_interface).close()
    with closing(started(net, one_interface)) as dataplane:
        assert len(attach.filters(interface, "gale_answers:public")) == 1
        assert exchange(net, DATA) == (DATA, DATA, PRIVATE)
        run("tc", "qdisc", "del", "dev", interface, "clsact")
        lost = [f"{interface}: the filter {name} was not attached" for name in ("gale_answers", "gale_hairpin")]
        assert sorted(dataplane.monitor.poll()) == lost
        assert exchange(net, DATA, PUBLIC6) == (DATA, DATA, PRIVATE6)
        assert datagrams(net, PUBLIC, 4, 100) == 4
        web = dataplane.handshakes.take("web")
        for kind in ("TCP over IPv4", "TCP over IPv6"):
            assert web[kind].keys() >= {"begun", "answered"}
        assert dataplane.handshakes.take("dns") == {
            "UDP over IPv4": {"begun": 1, "answered": 1, "later": 3, "replies": 4}
        }
        assert [dataplane.handshakes.take("dns") for _ in range(2)] == [{"UDP over IPv4": {}}, {}]
    detach("public", "public")
    assert "clsact" not in run("tc", "qdisc")


def reserve(listeners: list[Listener], pins: Pins) -> tuple[str, ...]:
    """Reserve the ports of these listeners, and return a line for each repair."""
    host = HostState(PinnedUndoLog(pins, "public"))
    applied = reconcile(own_ports.requirements(listeners, host), host)
    return tuple(
        change.describe_loss() for change in applied if isinstance(change, own_ports.ReservedPorts) and change.lost
    )


def turn(first: int, last: int, address: str = PUBLIC) -> list[Listener]:
    return [Listener("turn", address, port, "udp", port) for port in range(first, last + 1)]


def test_the_kernel_hands_out_no_port_of_a_service(net: Network) -> None:
    pins = Pins("public")
    RESERVED.write_text("45000,60000")
    assert not reserve(turn(40_000, 50_000, PUBLIC6) + turn(80, 80) + turn(55_000, 55_000, "192.0.2.1"), pins)
    assert RESERVED.read_text() == "40000-50000,60000\n"
    for address in (PUBLIC, PUBLIC6) * 50:
        with net.datagrams(net.balancer, address) as own:
            assert not 40_000 <= own.getsockname()[1] <= 50_000
    RESERVED.write_text("45000,60000")
    assert reserve(turn(40_000, 40_009), pins) == (f"{RESERVED} lacked 40000-40009",)
    detach("public", "private")
    assert RESERVED.read_text() == "45000,60000\n"


def test_the_machine_keeps_some_ports(net: Network) -> None:
    listeners = turn(32_000, 60_500)
    reserve(listeners, Pins("public"))
    assert RESERVED.read_text() == "\n"
    (line,) = conflicts(listeners)
    assert "port 32768-60500" in line
    assert "too few others are left" in line


@pytest.mark.release
@pytest.mark.parametrize("offload", ["off", "on"])
def test_resets_need_neither_the_firewall_nor_a_route(net: Network, offload: str) -> None:
    """This covers flows that the load balancer has lost, and flows whose node is gone."""
    net.offload(net.balancer, "tx", offload, interface="public")
    net.offload(net.client, "rx", "off")  # The client's kernel then verifies checksums.
    run("nft", "table inet t { chain c { type filter hook input priority 0; meta l4proto tcp drop; }; }")
    with net.listen(WEB_ON_NODES), net.listen(WEB_ON_NODES, address=SIDES[PUBLIC6][0]):
        with closing(started(net)):
            lost = [net.connect(WEB, address=service) for service in SIDES]
        detach("public", "private")
        with closing(started(net)) as dataplane:
            orphans = [net.connect(WEB, address=service) for service in SIDES]
            remove_node(dataplane)
            net.ip(net.balancer, "route", "flush", "dev", "public")
            for client in (*lost, *orphans):
                client.send(bytes(999))
                with client, pytest.raises(ConnectionResetError):
                    client.recv(1)


@pytest.mark.parametrize(("service", "peer"), [(PUBLIC, CLIENT), (PUBLIC6, CLIENT6)])
def test_the_machine_keeps_its_connections_on_ports_of_services(net: Network, service: str, peer: str) -> None:
    local = replace(net, node=net.balancer).connection(service, WEB, WEB)
    with local as (client, accepted), net.datagrams(net.balancer, service, DNS) as own, closing(started(net)):
        assert send_both_directions(client, accepted, b"still") == (b"still", b"still")
        assert datagrams(net, service, 1, 8) == 1  # An unconnected socket takes no client away from the service.
        with net.datagrams(net.client, peer, 123) as far:
            own.connect((peer, 123))
            far.sendto(b"time", (service, DNS))
            assert own.recv(9) == b"time"


def test_connections_of_the_kernels_nat_go_on(net: Network) -> None:
    run("sysctl", "net.ipv4.ip_forward=1")
    run("nft", f"table ip t {{ chain c {{ type nat hook prerouting priority 0; tcp dport {WEB} dnat to {NODE}; }}; }}")
    net.ip(net.node, "route", "add", "default", "via", PRIVATE)
    with net.connection(server_port=WEB) as (client, node), closing(started(net)):
        assert send_both_directions(client, node, b"still") == (b"still", b"still")


def test_the_machine_reaches_a_node_from_the_port_of_an_ended_flow(net: Network) -> None:
    with closing(started(net)), net.listen(WEB_ON_NODES) as server:
        with net.connect(WEB) as client:
            node, seen = server.accept()
            reset_at_close(client)
        time.sleep(0.6)
        with node, socket.create_connection((NODE, WEB_ON_NODES), WAIT_S, source_address=seen):
            pass


@pytest.fixture
def unshifted(monkeypatch: pytest.MonkeyPatch) -> None:
    constants = program.load_time_constants
    monkeypatch.setattr(program, "load_time_constants", lambda *arguments: constants(*arguments) | UNSHIFTED)


@pytest.mark.usefixtures("unshifted")
def test_on_one_interface_a_reply_may_arrive_at_the_port_of_a_service() -> None:
    listeners = (*SETTINGS.listeners, Listener("dns", PRIVATE, 25_000, "udp", 25_000))
    settings = replace(SETTINGS, public_interface="arm", private_interface="arm", listeners=listeners)
    with (
        one_arm() as net,
        closing(started(net, settings)),
        net.datagrams(net.client, CLIENT, 25_000) as client,
        net.datagrams(net.node, NODE, DNS_ON_NODES) as node,
    ):
        client.sendto(b"?", (PUBLIC, DNS))
        assert node.recvfrom(9)[1] == (PRIVATE, 25_000)
        node.sendto(b"!", (PRIVATE, 25_000))
        assert client.recv(9) == b"!"


FEW_PORTS = range(40_000, 40_020)
COOKIES = with_listeners(SETTINGS, "web", cookies=Splicing.COOKIES_ALWAYS)


def hand_out(ports: range) -> None:
    run("sysctl", f"net.ipv4.ip_local_port_range={ports[0]} {ports[-1]}")


@pytest.mark.parametrize("settings", [SETTINGS, COOKIES])
def test_the_machine_reaches_a_node_while_clients_use_all_its_port_numbers(
    net: Network, settings: DataplaneSettings
) -> None:
    with closing(started(net, settings)) as dataplane, ExitStack() as stack:
        hand_out(FEW_PORTS)
        dataplane.refresh_neighbours()
        with namespace(net.client):
            hand_out(FEW_PORTS)
        for service, (address, _) in SIDES.items():
            server = stack.enter_context(net.listen(WEB_ON_NODES, address=address))
            name_server = stack.enter_context(net.datagrams(net.node, address, DNS_ON_NODES))
            pairs = []
            for place, to in ((net.client, (service, WEB)), (net.balancer, (address, WEB_ON_NODES))):
                for _ in FEW_PORTS:
                    with namespace(place):
                        client = stack.enter_context(socket.create_connection(to, WAIT_S))
                    pairs.append((client, stack.enter_context(server.accept()[0])))
            for client, node in pairs:
                assert send_both_directions(client, node, b"data") == (b"data", b"data")
            for place, to in ((net.client, (service, DNS)), (net.balancer, (address, DNS_ON_NODES))):
                for _ in 3 * [*FEW_PORTS]:
                    with namespace(place), socket.socket(name_server.family, socket.SOCK_DGRAM) as asker:
                        asker.settimeout(WAIT_S)
                        asker.sendto(b"?", to)
                        name_server.sendto(b"!", name_server.recvfrom(9)[1])
                        assert asker.recv(9) == b"!"


@pytest.mark.usefixtures("unshifted")
def test_a_flow_skips_a_port_that_a_program_has_chosen(net: Network) -> None:
    with closing(started(net)):
        for (service, (address, own)), client_address in zip(SIDES.items(), (CLIENT, CLIENT6), strict=True):
            with (
                net.listen(WEB_ON_NODES, address=address) as server,
                socket.create_connection((address, WEB_ON_NODES), WAIT_S, (own, 5_000)),
                net.datagrams(net.balancer, own, 5_060),
                net.datagrams(net.client, client_address, 5_060) as client,
                net.datagrams(net.node, address, DNS_ON_NODES) as node,
                net.connect(WEB, address=service, source=(client_address, 5_000)),
                server.accept()[0] as first,
                server.accept()[0] as second,
            ):
                assert first.getpeername()[1] == 5_000 != second.getpeername()[1]
                client.sendto(b"?", (service, DNS))
                assert node.recvfrom(9)[1][1] != 5_060


@pytest.mark.parametrize("port", [700, 5_000])
def test_a_flow_that_wants_the_port_of_a_program_gets_none_of_its_data(net: Network, port: int) -> None:
    """Only a privileged port is looked up at once. The node loses the flow's SYN, so its data comes first."""
    with (
        closing(started(net)) as dataplane,
        net.listen(WEB_ON_NODES) as server,
        socket.create_connection((NODE, WEB_ON_NODES), WAIT_S, (PRIVATE, port)) as own,
        server.accept()[0] as own_at_node,
    ):
        flows = Table(start_of(dataplane).program.maps["flows"])
        with namespace(net.client), socket.socket() as client, ExitStack() as losing_syns:
            losing_syns.enter_context(firewall(net.node, "tcp flags syn drop"))
            client.bind((CLIENT, port))
            client.setblocking(False)
            client.connect_ex((PUBLIC, WEB))
            eventually(flows.entries)
            assert (flows.entries()[0].source_port == port) == (port == 5_000)
            own_at_node.send(b"secret")
            assert own.recv(9) == b"secret"
            losing_syns.close()
            client.settimeout(WAIT_S)
            with server.accept()[0] as node:
                assert send_both_directions(client, node, b"data") == (b"data", b"data")


def test_a_socket_that_the_node_has_forgotten_takes_nothing_from_a_flow(net: Network) -> None:
    own = replace(net, client=net.balancer).connection(NODE, WEB_ON_NODES, source=(PRIVATE, 5_000))
    with closing(started(net)), own as (_, forgotten):
        vanish(forgotten)
        with net.connection(source=(CLIENT, 5_000)) as (client, node):
            assert node.getpeername() == (PRIVATE, 5_000)
            time.sleep(1.6)  # The FIN of a quiet flow takes the full path, which finds the socket.
            node.close()
            assert client.recv(9) == b""


def test_a_program_that_takes_the_port_of_an_idle_flow(net: Network) -> None:
    """That also happens to borrowed ports, and to flows of an older release. Only a TCP flow keeps its port."""
    with (
        closing(started(net)),
        net.datagrams(net.client, CLIENT, 0) as asker,
        net.datagrams(net.node, NODE, DNS_ON_NODES) as name_server,
        net.connection() as (client, node),
    ):
        asker.sendto(b"?", (PUBLIC, DNS))
        name_server.sendto(b"!", flow := name_server.recvfrom(9)[1])
        assert asker.recv(9) == b"!"
        time.sleep(1.6)
        with net.datagrams(net.balancer, *flow) as own:
            name_server.sendto(b"own", flow)
            assert own.recv(9) == b"own"
            own.connect((NODE, DNS_ON_NODES))
            name_server.sendto(b"connected", flow)
            assert own.recv(9) == b"connected"
        with net.listen(WEB_ON_NODES), pytest.raises(TimeoutError):
            socket.create_connection((NODE, WEB_ON_NODES), 0.3, node.getpeername())
        assert send_both_directions(client, node, b"data") == (b"data", b"data")


def test_flows_get_half_of_the_ports_if_the_kernel_has_all(net: Network) -> None:
    hand_out(range(1_024, 65_536))
    reserve([*turn(40_000, 40_009), *turn(2_000, 2_000)], Pins("public"))
    assert RESERVED.read_text() == "1024-33279,40000-40009\n"
    assert own_ports.machine_ports() == range(33_280, 65_536)
    detach("public", "private")
    assert RESERVED.read_text() == "\n"


def test_on_one_interface_a_flow_works_from_the_port_number_of_a_spliced_service() -> None:
    spliced = Listener("web", PRIVATE, 8_443, "tcp", WEB_ON_NODES, cookies=Splicing.COOKIES_ALWAYS)
    listeners = (*COOKIES.listeners, spliced)
    settings = replace(SETTINGS, public_interface="arm", private_interface="arm", listeners=listeners)
    with one_arm() as net, closing(started(net, settings)), net.connection(source=(CLIENT, 8_443)) as ends:
        assert send_both_directions(*ends, DATA) == (DATA, DATA)
