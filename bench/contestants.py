"""Defines the load balancers that are compared: how each is started in the same lab, and where clients reach it."""

import re
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass

from bench.forwarder_lab import FORWARDER, ForwarderLab, wait_listening
from gale.errors import HostError
from gale_lab import processes
from gale_lab.options import iperf_ports
from gale_lab.topology import NODE_HTTP_PORT

WEB_PORT, BULK_PORT = 8080, 5201
CONNECTIONS_MAX = 4_000
TABLE = "gale_bench"
NFTABLES, NO_FLOWTABLE = "nftables with a flowtable", "nftables without a flowtable"
FLOWTABLE = """\
    flowtable established {
        hook ingress priority 0; devices = { public, private };
    }
    chain bypass {
        type filter hook forward priority filter;
        ip protocol tcp flow add @established
    }
"""


@dataclass(frozen=True, slots=True)
class Target:
    """A Target says where clients reach a contestant.

    Each contestant forwards requests to all nodes (`web`), and bulk transfers to a single node (`bulk`). If `web` has
    several addresses, the clients alternate between them.
    """

    contestant: str
    web: tuple[str, ...]
    bulk: tuple[str, int]


Turn = AbstractContextManager[list[Target]]


@contextmanager
def gale(testbed: ForwarderLab) -> Iterator[list[Target]]:
    """Run one gale-lb with a service for each mode, and yield a target for each of them."""
    lab = testbed.lab
    lab.start(FORWARDER)
    try:
        testbed.pin()
        lab.wait_routing(within_s=30)
        testbed.tune_links()
        yield [
            Target(
                f"gale {mode}", (f"{testbed.address}:{testbed.port(mode)}",), (testbed.address, testbed.bulk_port(mode))
            )
            for mode in sorted(testbed.options.modes)
        ]
    finally:
        detach_gale(testbed)


def detach_gale(testbed: ForwarderLab) -> None:
    """Stop gale-lb and remove its programs from the forwarder. A new lab runs gale, so call this before any turn."""
    testbed.lab.stop(FORWARDER)
    command = [
        sys.executable,
        "-P",
        "-m",
        "gale.cli.lb",
        "--config",
        str(testbed.lab.store.config(FORWARDER)),
        "--detach",
    ]
    done = testbed.lab.run(FORWARDER, command)
    if done.returncode:
        raise HostError(f"gale-lb --detach: {done.stderr.strip()}")


@contextmanager
def haproxy(testbed: ForwarderLab) -> Iterator[list[Target]]:
    file = testbed.lab.store.config("haproxy").with_suffix(".cfg")
    file.write_text(haproxy_text(testbed))
    with _program(testbed, ["haproxy", "-db", "-f", str(file)]):
        yield [_forwarder_target(testbed, "HAProxy")]


HAPROXY_DEFAULTS = """\
defaults
    mode tcp
    balance roundrobin
    option splice-auto
    timeout connect 5s
    timeout client 60s
    timeout server 60s"""


def haproxy_text(testbed: ForwarderLab) -> str:
    """Return the configuration of HAProxy as a TCP proxy with one thread."""
    nodes = "\n".join(f"    server {node.name} {node.private}:{NODE_HTTP_PORT}" for node in testbed.nodes)
    return f"""\
global
    nbthread 1
    maxconn {CONNECTIONS_MAX}
{HAPROXY_DEFAULTS}
listen web
    bind {testbed.address}:{WEB_PORT} backlog 4096
{nodes}
listen bulk
    bind {testbed.address}:{BULK_PORT}
    server {testbed.bulk_node.name} {testbed.bulk_node.private}:{_iperf_port(testbed)}
"""


@contextmanager
def nftables(testbed: ForwarderLab) -> Iterator[list[Target]]:
    """Use NAT in nftables. The contestant's name says whether the kernel could give it a flowtable."""
    flowtable = has_flowtables(testbed)
    with _routing(testbed):
        _nft(testbed, nftables_text(testbed, flowtable))
        try:
            yield [_forwarder_target(testbed, NFTABLES if flowtable else NO_FLOWTABLE)]
        finally:
            _nft(testbed, f"delete table ip {TABLE}")


def nftables_text(testbed: ForwarderLab, flowtable: bool) -> str:
    """Return rules that rewrite the destination and the source, as gale does in mode l4."""
    addresses = ", ".join(f"{number} : {node.private}" for number, node in enumerate(testbed.nodes))
    web = f"numgen inc mod {len(testbed.nodes)} map {{ {addresses} }} : {NODE_HTTP_PORT}"
    return f"""\
table ip {TABLE} {{
    chain destination {{
        type nat hook prerouting priority dstnat;
        ip daddr {testbed.address} tcp dport {WEB_PORT} dnat to {web}
        ip daddr {testbed.address} tcp dport {BULK_PORT} dnat to {testbed.bulk_node.private}:{_iperf_port(testbed)}
    }}
    chain source {{
        type nat hook postrouting priority srcnat;
        ct status dnat snat to {testbed.forwarder.private}
    }}
{FLOWTABLE if flowtable else ""}}}
"""


def has_flowtables(testbed: ForwarderLab) -> bool:
    """Return whether the kernel accepts a flowtable, which needs CONFIG_NF_FLOW_TABLE."""
    try:
        testbed.run(FORWARDER, ["nft", "--check", "-f", "-"], f"table ip {TABLE} {{\n{FLOWTABLE}}}\n")
    except HostError as error:
        if "Could not process rule" not in str(error):  # Only this error comes from the kernel.
            raise
        return False
    return True


@contextmanager
def none(testbed: ForwarderLab) -> Iterator[list[Target]]:
    """Use no load balancer: the forwarder's kernel only routes, and clients connect to the nodes directly."""
    with _routing(testbed):
        web = tuple(f"{node.private}:{NODE_HTTP_PORT}" for node in testbed.nodes)
        yield [Target("none", web, (str(testbed.bulk_node.private), _iperf_port(testbed)))]


CONTESTANTS = {"gale": gale, "HAProxy": haproxy, "nftables": nftables, "none": none}


def _forwarder_target(testbed: ForwarderLab, contestant: str) -> Target:
    return Target(contestant, (f"{testbed.address}:{WEB_PORT}",), (testbed.address, BULK_PORT))


def _iperf_port(testbed: ForwarderLab) -> int:
    return iperf_ports(testbed.options)["iperf-l4"]


@contextmanager
def _program(testbed: ForwarderLab, command: Sequence[str]) -> Iterator[None]:
    """Run a program in the forwarder's namespace and on its core, for the duration of the block."""
    started = processes.spawn(
        testbed.forwarder.namespace, ["taskset", "-c", "1", *command], testbed.lab.store.log(FORWARDER)
    )
    try:
        for port in (WEB_PORT, BULK_PORT):
            wait_listening(testbed.lab, testbed.forwarder, port, started)
        yield
    finally:
        processes.end([started], grace_s=2)


@contextmanager
def _routing(testbed: ForwarderLab) -> Iterator[None]:
    """Let the forwarder's kernel route between the client and the nodes, in both directions."""
    routes = [(testbed.client, f"{node.private}/32", str(testbed.forwarder.public)) for node in testbed.nodes]
    routes += [(node, f"{testbed.client.public}/32", str(testbed.forwarder.private)) for node in testbed.nodes]
    testbed.sysctl("net.ipv4.ip_forward=1")
    for instance, network, gateway in routes:
        testbed.run(instance.name, ["ip", "route", "replace", network, "via", gateway])
    try:
        yield
    finally:
        for instance, network, _ in routes:
            testbed.run(instance.name, ["ip", "route", "del", network])
        testbed.sysctl("net.ipv4.ip_forward=0")


def _nft(testbed: ForwarderLab, text: str) -> None:
    testbed.run(FORWARDER, ["nft", "-f", "-"], text)


def versions() -> dict[str, str]:
    """Return the versions of the programs that are measured or that generate load."""
    commands = {
        "haproxy": ["haproxy", "-v"],
        "keepalived": ["keepalived", "--version"],
        "nginx": ["nginx", "-v"],
        "nftables": ["nft", "--version"],
        "wrk": ["wrk", "-v"],
        "iperf3": ["iperf3", "--version"],
    }
    programs = {}
    for name, command in commands.items():
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        number = re.search(r"\d+\.\d+[\w.+~-]*", done.stdout + done.stderr)
        programs[name] = number[0] if number else "unknown"
    return programs
