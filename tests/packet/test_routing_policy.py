"""Compare gale's evaluation of routing rules and tables with the kernel's own route lookups."""

import random
import subprocess
from collections.abc import Iterator
from contextlib import closing
from ipaddress import ip_address, ip_network

import pytest

from gale.linux.netlink.client import NetlinkSocket
from gale.linux.netlink.policy import read_policy
from gale.linux.netlink.routes import route_request
from tests.packet.network import namespace, namespaces

RTA_GATEWAY = 5
OWN = {4: "198.51.100.{}", 6: "2001:db8:1::{}"}
FAR = {4: ip_network("203.0.113.0/28"), 6: ip_network("2001:db8:7::/124")}
TABLES = ("main", "7", "1000")


def commands(rng: random.Random, version: int) -> Iterator[str]:
    """Yield `ip` commands that set up random routes and rules."""
    own = OWN[version].format
    networks = [str(network) for bits in range(4) for network in FAR[version].subnets(bits)] + ["default"] * 3
    yield "link add name one up type veth peer name two"
    yield "link set two up"
    for host in (1, 2):
        yield f"address add {own(host)}/{'24' if version == 4 else '64 nodad'} dev one"
    for metric in rng.sample(range(10, 99), 14):
        network = rng.choice(networks)
        route = rng.choice([f"{network} via {own(metric)}"] * 6 + [f"throw {network}", f"blackhole {network}"])
        yield f"route add {route} metric {metric} table {rng.choice(TABLES)}"
    for priority in range(1, 7):
        selectors = [f"from {own(1)}", f"from {own(2)}", f"not from {own(1)}", f"to {rng.choice(networks[:7])}"]
        selectors += ["fwmark 1", "not fwmark 1", "iif lo", "iif one", "oif two", "dport 25"]  # codespell:ignore iif
        actions = [f"lookup {table}" for table in TABLES * 2]
        actions += ["lookup main suppress_prefixlength 0", "goto 32766", "prohibit"]
        yield f"rule add priority {priority} {rng.choice(selectors)} {rng.choice(actions)}"


@pytest.mark.parametrize("version", [4, 6])
@pytest.mark.parametrize("seed", range(8))
def test_each_source_gets_the_kernels_router(seed: int, version: int) -> None:
    setup = "\n".join(commands(random.Random(seed), version))
    with namespaces("policy") as (name,), namespace(name), closing(NetlinkSocket()) as kernel:
        subprocess.run(["ip", "-n", name, f"-{version}", "-batch", "-"], input=setup, text=True, check=True)
        policy = read_policy(kernel, 1, 100)
        assert policy
        for source in (ip_address(OWN[version].format(host)).packed for host in (1, 2)):
            routes = policy.routes(policy.class_of(source))
            for client in FAR[version].supernet():
                longest = max(
                    (prefix for prefix in routes if client in ip_network(prefix)), key=lambda candidate: candidate[1]
                )
                (reply,) = kernel.ask(route_request(client.packed, source))
                expected = [] if reply.error else [reply.attributes[RTA_GATEWAY]]
                assert [router for _, router in routes[longest]] == expected, f"{client} after\n{setup}"
