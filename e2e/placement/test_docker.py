"""Tests what happens beside the real Docker over time: new networks, restarts, failovers and ended connections."""

import re
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from ipaddress import ip_address
from itertools import product
from pathlib import Path

import pytest

from e2e.placement.endpoints import SILENCE_S, Server, exchange, open_socket, transfer, use_all
from e2e.placement.site import PUBLISHED_PORT, VERSIONS, Place, Setup, Site, running_site
from gale.core.machine.local_networks import ALIASES
from gale.dataplane.flows.inherited import SETTLED_S
from gale.dataplane.hairpin.local_networks import CONTAINER_INTERFACES_MAX
from gale_lab import netns
from gale_lab.faults import Faults
from tests.support.ctl import Ctl
from tests.support.labs import lab_prefix
from tests.support.listed_nodes import mismatch
from tests.support.timeouts import WAIT_S
from tests.support.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]
UDP, RAFT_PORT = socket.SOCK_DGRAM, 9_090
HOST_STATE = """iptables-save; ip6tables-save; ip -brief link | cut -d@ -f1 | cut -d' ' -f1; ip -brief address show lo
    for v in -4 -6; do ip $v rule; ip $v route show table all | grep -v fe80; done; tc qdisc | grep -v noqueue || true
    sysctl net.ipv4.conf net.ipv4.ip_local_reserved_ports"""


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    with running_site(Setup("docker"), lab_prefix("gale-docker")) as site:
        start(site)
        yield site


def start(site: Site) -> None:
    site.start_gale()
    site.holder()
    site.await_members(site.shared_servers)


def await_served(site: Site, client: Path, server: Place) -> None:
    def failure() -> str | None:
        try:
            for version in VERSIONS:
                with site.connect(client, server, version) as connection:
                    transfer(connection, server.name)
        except OSError as error:
            return str(error)
        return None

    until(failure, within_s=10, pause_s=0.1)


def test_only_a_published_port_sees_an_alias(site: Site) -> None:
    with ExitStack() as stack:
        site.open_all(stack)
    for place in site.shared_servers:
        peers = site.servers[place].peers
        if place.kind == "published port":
            assert [ip_address(peer) in ALIASES[ip_address(peer).version] for peer in peers] == [True, True]
        else:
            assert peers == set(site.addresses)


def test_new_networks_are_served_although_docker_drops_forwarded_packets(site: Site) -> None:
    """Both containers have the same address and use the same ports, and each must get only its own answers."""
    server, clients = site.server("another machine"), []
    for machine in site.machines:
        assert "-P FORWARD DROP" in site.sh(site.namespace(machine), "iptables -S FORWARD")
        site.engines[machine].shell("docker network create --ipv6 --subnet 10.77.60.0/24 --subnet fd77:60::/64 late")
        clients.append(site.run_container(machine, "late", "--ip 10.77.60.2 --ip6 fd77:60::2"))
        await_served(site, clients[-1], server)
    with ExitStack() as stack:
        paths = list(product(range(20_000, 20_020), VERSIONS, clients))
        streams, datagrams = (
            [stack.enter_context(site.connect(client, server, version, kind, port)) for port, version, client in paths]
            for kind in (socket.SOCK_STREAM, UDP)
        )
        for is_last in (False, False, True):
            use_all([(connection, server.name) for connection in streams])
            for connection in datagrams:
                exchange(connection, server.name, tries=1 + is_last)
            if not is_last:
                site.move()
    for machine in site.machines:
        site.engines[machine].shell("docker rm --force late; docker network rm late")
        assert "serving the containers on new interfaces" in site.lab.log(machine)
        assert "was not attached" not in site.lab.log(machine)


def test_a_firewall_that_blocks_the_aliases_is_named_before_a_client_tries(site: Site) -> None:
    """These rules are like those that people add so that ufw protects published ports. A proxy is not affected."""
    machine = site.holder()

    def problems() -> str:
        return " ".join(problem["text"] for problem in Ctl.of(site.lab).json("status", code=None)["problems"])

    assert "DOCKER-USER" not in problems()
    rule = "DOCKER-USER ! -s 10.0.0.0/8 -j DROP"
    site.sh(site.namespace(machine), f"iptables -I {rule}")
    try:
        until(lambda: None if f"published port {PUBLISHED_PORT} answers" in problems() else problems(), 10, 0.5)
        assert f"DOCKER-USER, accept packets from and to {ALIASES[4]}" in problems()
    finally:
        site.sh(site.namespace(machine), f"iptables -D {rule}")
    until(lambda: problems() if "DOCKER-USER" in problems() else None, 10, 0.5)
    site.await_members(site.shared_servers)


def test_a_program_of_the_host_cannot_join_the_flow_of_a_container(site: Site) -> None:
    machine, server = site.machines[0], site.server("host", site.machines[1])
    Ctl.of(site.lab)("flows kill --service", server.name)
    own = site.own_addresses(machine)[0]
    with site.connect(site.client("container", machine), server, kind=UDP) as contained:
        exchange(contained, server.name)
        exchange(contained, server.name)
        listed = Ctl.of(site.lab, site.holder())("flows list --service", server.name, "--client", own)
        (port,) = set(map(int, re.findall(rf"{re.escape(own)}:(\d+)", listed))) - {RAFT_PORT}
        with site.connect(site.client("host", machine), server, kind=UDP, source_port=port) as intruder:
            intruder.settimeout(1)
            with pytest.raises(TimeoutError):
                exchange(intruder, server.name)
        exchange(contained, server.name)


def test_a_client_may_use_the_port_of_a_service_as_its_own(site: Site) -> None:
    """The flow then has that port at the floating address too, where the service's own replies come from."""
    for server, port in zip(site.shared_servers, site.ports.values(), strict=False):
        with site.connect(site.client("another machine"), server, source_port=port) as connection:
            transfer(connection, server.name)


def test_containers_open_more_connections_than_there_are_ports(site: Site) -> None:
    """Their ports must become free again, also on a standby. Meanwhile, idle connections keep theirs."""
    standby = next(machine for machine in site.machines if machine != site.holder())
    client, server = site.client("container", standby), site.server("published port", standby)
    site.sh(client, "sysctl -qw net.ipv4.tcp_max_tw_buckets=0")
    with ExitStack() as stack:
        idle = [(stack.enter_context(site.connect(client, server)), server.name) for _ in range(200)]
        use_all(idle, 10)

        def request_often() -> None:
            for _ in range(10_000):
                with socket.create_connection((site.addresses[0], site.ports[server]), SILENCE_S) as connection:
                    transfer(connection, server.name, 10)

        with ThreadPoolExecutor(4) as threads:
            for requests in [threads.submit(netns.inside, str(client), request_often) for _ in range(4)]:
                requests.result()
        use_all(idle, 10)


@pytest.mark.parametrize("keys", ["syn_cookies=off", "syn_cookies=always", "proxy_protocol=true"])
def test_connections_survive_restarts_and_moves_and_are_reset_at_both_ends(site: Site, keys: str) -> None:
    ctl, servers = Ctl.of(site.lab), site.shared_servers
    for server in servers:
        ctl("service change --yes", server.name, "protocols=tcp" if "proxy" in keys else keys, keys)
    site.restart_gale()
    site.await_members(servers)
    with ExitStack() as stack:
        kept = site.open_all(stack)
        with ThreadPoolExecutor(1) as thread:
            restart = thread.submit(site.restart_gale)
            while not restart.done():
                use_all(kept, 10)
            restart.result()
        time.sleep(2)  # The connections are idle, so the new holder probes them.
        site.move()
        time.sleep(SETTLED_S + 5)
        use_all(kept)
        ctl("flows kill --all")
        until(lambda: next((place.name for place, server in site.servers.items() if server.connections), None), 10, 0.1)
        for connection, _ in kept:
            connection.settimeout(WAIT_S)
            with pytest.raises(ConnectionResetError):
                connection.recv(1)
    for server in servers:
        ctl("service change --yes", server.name, "syn_cookies=off", "proxy_protocol=false", "protocols=tcp,udp")


def test_connections_survive_the_death_of_the_holder() -> None:
    with running_site(Setup("docker"), lab_prefix("gale-death")) as site, ExitStack() as stack:
        start(site)
        dead = site.holder()
        site.clients = [client for client in site.clients if client.machine != dead]
        site.servers = {place: server for place, server in site.servers.items() if place.machine != dead}
        kept = site.open_all(stack)
        Faults(site.lab).power_off(dead)
        use_all(kept)
        time.sleep(SETTLED_S + 5)
        use_all(kept + site.open_all(stack))


def test_docker_restarts_and_a_program_takes_its_port_and_gale_leaves_nothing_behind() -> None:
    with running_site(Setup("docker", floating=False), lab_prefix("gale-restart")) as site, ExitStack() as stack:
        (machine,) = site.machines
        host, docker = site.namespace(machine), site.engines[machine]
        outside, published = site.client("another machine"), site.server("published port", machine)

        def host_state() -> str:
            return re.sub(r"#.*|\[\d+:\d+\]", "", site.sh(host, HOST_STATE))

        before = host_state()
        start(site)
        await_served(site, outside, published)
        firewall = before.rpartition("COMMIT")[0]
        assert host_state().startswith(firewall)
        site.remove_gale()
        assert host_state() == before

        start(site)
        docker.start()
        docker.run("start", "first")
        inside = site.container_namespace(machine, "first")
        stack.enter_context(Server(published.name).listening(inside, list(published.listens)))
        for client in (outside, inside):
            await_served(site, client, published)
        with site.connect(outside, published, kind=UDP) as connection:
            exchange(connection, published.name)

        docker.run("stop", "first")
        successor = Server(published.name)
        stack.enter_context(successor.listening(host, [(address, PUBLISHED_PORT) for address in published.addresses]))
        await_served(site, outside, published)
        assert successor.peers == set(published.addresses)


def test_unusual_servers_and_clients_of_a_single_load_balancer() -> None:
    """One port is published at the bridge's address. Another leads to the host, and later also to a container, as a
    node port can. A container claims the address of another machine.
    """
    with running_site(Setup("docker", floating=False), lab_prefix("gale-unusual")) as site, ExitStack() as stack:
        (machine,) = site.machines
        host, inside = site.namespace(machine), site.client("container", machine)
        outside, own = site.client("another machine"), site.own_addresses(machine)
        site.add_server(at_bridge := Place("bridge", machine, inside, ("10.77.30.1", "fd77:30::1"), PUBLISHED_PORT))
        site.add_server(mixed := Place("mixed", machine, host, tuple(own), 7_010, ((own[0], 7_011),)))
        stack.enter_context(site.servers[mixed].listening(inside, [("10.77.30.2", 7_011)]))

        def lead_to(target: str) -> None:
            rule = f"ip daddr {own[0]} tcp dport 7010 dnat to {target} : 7011"
            chains = (f"chain {at} {{ type nat hook {at} priority -101; {rule}; }}" for at in ("prerouting", "output"))
            site.sh(host, f"nft 'add table ip mixed; flush table ip mixed; table ip mixed {{ {'; '.join(chains)}; }}'")

        lead_to(own[0])
        site.sh(host, "iptables -I FORWARD -d 10.77.30.2 -j ACCEPT")
        start(site)
        with site.connect(outside, at_bridge) as connection:
            transfer(connection, site.server("published port", machine).name)

        kept = [(stack.enter_context(site.connect(outside, mixed)), mixed.name)]
        lead_to(f"numgen random mod 2 map {{ 0 : {own[0]}, 1 : 10.77.30.2 }}")
        kept += [(stack.enter_context(site.connect(outside, mixed)), mixed.name) for _ in range(30)]
        use_all(kept)
        use_all(kept)
        assert len(site.servers[mixed].peers) == 2

        site.sh(inside, "ip address add 10.77.2.201/32 dev eth0")
        with open_socket(inside, own[0]) as forged:
            forged.bind(("10.77.2.201", 0))
            forged.settimeout(2)
            with pytest.raises(TimeoutError):
                forged.connect((own[0], site.ports[site.server("another machine")]))


def test_many_pods_come_and_go_without_moving_the_address() -> None:
    """Each has a veth of its own, as with Calico."""
    with running_site(Setup(), lab_prefix("gale-pods")) as site:
        start(site)
        holder = site.holder()
        site.lab.store.owned.make(pods := f"{site.lab.prefix}-pods")

        def change(command: str, count: int) -> None:
            lines = "\n".join(command.format(number) for number in range(count))
            site.sh(site.namespace(holder), f"ip -batch - <<< '{lines}'")

        def await_problem(is_expected: bool) -> None:
            def wrong() -> str | None:
                status = Ctl.of(site.lab, holder)("status", code=None)
                return None if ("beyond the limit" in " ".join(status.split())) == is_expected else status

            until(wrong, within_s=10, pause_s=0.5)

        def await_filters(count: int) -> None:
            script = "ip -brief link | grep -o '^pod[0-9]*' | sed 's/.*/filter show dev & ingress/' | tc -batch -"
            until(lambda: mismatch(site.sh(site.namespace(holder), script).count("gale_hairpin:"), count), 15, 0.5)

        change(f"link add pod{{0}} up type veth peer eth{{0}} netns {pods}", CONTAINER_INTERFACES_MAX + 2)
        await_problem(True)
        await_filters(CONTAINER_INTERFACES_MAX)
        site.sh(site.namespace(holder), "tc qdisc del dev pod7 clsact")
        await_filters(CONTAINER_INTERFACES_MAX)
        repair = "pod7: the filter gale_hairpin was not attached"
        until(lambda: None if repair in site.lab.log(holder) else "the log line", 5)
        change("link del pod{0}", CONTAINER_INTERFACES_MAX)
        await_problem(False)
        await_filters(2)
        assert site.lab.log(holder).count("floating address moved") == 1
