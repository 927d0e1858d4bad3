"""Follows the manual's advice for containers' own addresses with the Docker of Debian testing."""

from contextlib import ExitStack

import pytest

from e2e.containers.base import ROOT, make_minimal
from e2e.containers.doc_commands import blocks
from e2e.placement.endpoints import TRANSFER, connect, use_all
from e2e.placement.site import OWN_PORT, Place, Setup, running_site
from tests.support.labs import lab_prefix

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]
WITH_IPV6 = "--ipv6 --subnet fd77:61::/64 --opt com.docker.network.bridge.gateway_mode_ipv6=nat-unprotected"


def test_both_load_balancers_serve_a_container_at_its_own_address() -> None:
    (create,) = (block.text for block in blocks(ROOT / "docs/CONTAINERS.md") if "Docker 28" in block.where[0])
    system = make_minimal("forky", "docker", ("docker-cli", "docker.io", "iproute2", "iptables"))
    with running_site(Setup("docker", routed=True, engine_system=system), lab_prefix("gale-d28")) as site:
        host, other = site.machines
        # A route and an open FORWARD chain, which suffice for older versions, are not enough.
        with pytest.raises(TimeoutError):
            connect(site.namespace(other), (site.server("routed container", host).addresses[0], OWN_PORT))

        site.sh(site.namespace(host), "iptables -P FORWARD DROP; ip6tables -P FORWARD DROP")
        site.engines[host].shell(f"{create.removeprefix('sudo ').strip()} {WITH_IPV6}")
        for subnet, gateway in zip(("172.30.1.0/24", "fd77:61::/64"), site.own_addresses(host), strict=True):
            site.sh(site.namespace(other), f"ip route add {subnet} via {gateway}")
        own = ("172.30.1.2", "fd77:61::2")
        inside = site.run_container(host, "servers", f"--ip {own[0]} --ip6 {own[1]}")
        site.add_server(direct := Place("direct", host, inside, own, OWN_PORT, tuple((ip, OWN_PORT) for ip in own)))

        servers = [direct, site.server("published port", host)]
        site.start_gale()
        site.await_members(servers)
        for _ in site.machines:
            site.move()
            with ExitStack() as stack:
                use_all(site.open_all(stack, servers), TRANSFER)
        assert "#a-containers-own-address" in site.lab.log(host)
