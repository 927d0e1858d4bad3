"""Create networks of namespaces on this machine, for tests with real sockets.

The offloads are set so that veth pairs behave like network cards: GRO is on where XDP sends frames to, and `tx`
checksum offload is off at local senders and bridge ports. gale-lb would choose TC on a veth, so `DataplaneSettings` and
`LabOptions` ask for XDP by default. test_tc_forwarding.py and test_public_hook.py cover TC, with offloads on.

Interface numbers differ between namespaces, so code that writes one into a BPF map must run in the right namespace.
"""

import ctypes
import itertools
import os
import shutil
import socket
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from ipaddress import IPv6Address
from pathlib import Path
from time import monotonic, sleep

import pytest

from gale.linux.bpf.by_id import OWN, find_pins
from tests.support.timeouts import TIMEOUT_FACTOR, WAIT_S

CLIENT, PUBLIC = "198.51.100.7", "198.51.100.1"
PRIVATE, NODE = "10.0.0.1", "10.0.0.11"
CLIENT6, PUBLIC6 = "2001:db8:1::7", "2001:db8:1::1"
PRIVATE6, NODE6 = "fd00::1", "fd00::11"
Ends = tuple[socket.socket, socket.socket]

UNIT_RIGHTS = ("setpriv", "--bounding-set=-all,+bpf,+perfmon,+net_admin,+net_raw", "--inh-caps=-all", "--")
"""After this prefix, a command has the capabilities of gale-lb.service, which lack CAP_SYS_ADMIN."""
_COUNT = itertools.count()
_CLONE_NEWNET = 0x40000000
_RTF_LOCAL = 0x80000000
_ETH_P_ALL = 3
_LIBC = ctypes.CDLL(None, use_errno=True)


def eventually(condition: Callable[[], bool], within_s: float = 5) -> None:
    """Wait until the condition holds, and fail if that takes too long."""
    most_s = max(WAIT_S, TIMEOUT_FACTOR * within_s)
    end, late = monotonic() + most_s, False
    while not condition():
        assert not late, f"not within {most_s} s"
        sleep(0.005)
        late = monotonic() >= end  # The condition is checked once more after the deadline.


def run(*command: str, text: str | None = None) -> str:
    """Return the output of a command. Skip the test if the command needs an optional tool that is missing."""
    for tool in {"ethtool", "nft"}.intersection(command):
        if not shutil.which(tool):
            pytest.skip(f"needs {tool}")
    try:
        return subprocess.run(command, check=True, capture_output=True, text=True, input=text).stdout
    except subprocess.CalledProcessError as error:
        error.add_note(error.stderr)
        raise


@contextmanager
def namespace(name: str) -> Iterator[None]:
    """Run this thread in a namespace. Sockets that it opens there stay in that namespace."""
    with open("/proc/thread-self/ns/net") as before, open(f"/run/netns/{name}") as there:
        _setns(there.fileno())
        try:
            yield
        finally:
            _setns(before.fileno())


def _setns(descriptor: int) -> None:
    if _LIBC.setns(descriptor, _CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "setns")


@dataclass(frozen=True)
class Network:
    """A Network has the names of three namespaces: a client, a load balancer and a node.

      client 198.51.100.7 ── 198.51.100.1 public │ load balancer │ private 10.0.0.1 ── 10.0.0.11 node
        2001:db8:1::7        2001:db8:1::1                         fd00::1          fd00::11

    Each link is a veth pair, and the client and the node call their end `eth0`. The services use the load balancer's
    own public addresses.
    """

    client: str
    balancer: str
    node: str

    def offload(self, of: str, *settings: str, interface: str = "eth0") -> None:
        """Change offloads with `ethtool -K`. The settings come in pairs, such as "tx", "off"."""
        run("nsenter", f"--net=/run/netns/{of}", "ethtool", "-K", interface, *settings)

    def connect(
        self, port: int, within_s: float = WAIT_S, address: str = PUBLIC, source: tuple[str, int] | None = None
    ) -> socket.socket:
        with namespace(self.client):
            wait_until_usable(CLIENT6 if ":" in address else CLIENT)
            return socket.create_connection((address, port), within_s, source)

    @contextmanager
    def connection(
        self, address: str = PUBLIC, port: int = 80, server_port: int = 8080, source: tuple[str, int] | None = None
    ) -> Iterator[Ends]:
        """Yield the client's and the node's socket of a new connection. The default ports are the service web's."""
        with self.listen(server_port, address="::" if ":" in address else "0.0.0.0") as listening:
            client, server = self.connect(port, address=address, source=source), listening.accept()[0]
        server.settimeout(WAIT_S)
        with client, server:
            yield client, server

    def listen(self, port: int, within_s: float = WAIT_S, address: str = NODE) -> socket.socket:
        with namespace(self.node):
            wait_until_usable(address)
            listening = socket.create_server((address, port), family=_family(address))
        listening.settimeout(within_s)
        return listening

    def listen_anywhere(self, port: int, within_s: float = WAIT_S, backlog: int | None = None) -> socket.socket:
        """Listen on all addresses of the node, of both IP versions."""
        with namespace(self.node):
            listening = socket.create_server(("::", port), family=socket.AF_INET6, backlog=backlog, dualstack_ipv6=True)
        listening.settimeout(within_s)
        return listening

    def mac(self, of: str, interface: str = "eth0") -> str:
        return self.ip(of, "-br", "link", "show", interface).split()[2]

    def datagrams(self, of: str, address: str, port: int = 0, within_s: float = WAIT_S) -> socket.socket:
        """Return a UDP socket that is bound to this address in the namespace `of`."""
        with namespace(of):
            wait_until_usable(address)
            end = socket.socket(_family(address), socket.SOCK_DGRAM)
            end.bind((address, port))
        end.settimeout(within_s)
        return end

    def ip(self, of: str, *command: str) -> str:
        return run("ip", "-n", of, *command)

    def add_link(
        self, interface: str, addresses: Sequence[str], host: str, name: str, peer_addresses: Sequence[str]
    ) -> None:
        """Connect an interface of the load balancer to the interface `name` of another host."""
        self.ip(self.balancer, "link", "add", interface, "type", "veth", "peer", "name", name, "netns", host)
        self.address(self.balancer, interface, addresses)
        self.address(host, name, peer_addresses)
        self.offload(host, "gro", "on", interface=name)  # Without GRO, a veth drops what XDP redirects into its peer.
        wait_for_carrier(self.balancer, interface)

    def plug(self, switch: str, bridge: str, port: str, host: str, interface: str, addresses: Sequence[str]) -> None:
        """Connect a new interface of a host to a new port of a bridge in the namespace `switch`."""
        self.ip(switch, "link", "add", port, "type", "veth", "peer", "name", interface, "netns", host)
        self.ip(switch, "link", "set", port, "master", bridge)
        self.address(switch, port, ())
        self.address(host, interface, addresses)
        self.offload(switch, "gro", "on", interface=port)
        self.offload(switch, "tx", "off", interface=port)  # Merged segments then leave in their original sizes.
        wait_for_carrier(switch, port)

    def bridge(self, name: str, port: str, addresses: Sequence[str]) -> None:
        """Create a bridge on the load balancer, with one of its interfaces as a port, and move the addresses there."""
        self.ip(self.balancer, "address", "flush", "dev", port)
        self.ip(self.balancer, "link", "add", name, "type", "bridge")
        self.ip(self.balancer, "link", "set", port, "master", name)
        self.address(self.balancer, name, addresses)

    def address(self, of: str, interface: str, addresses: Sequence[str]) -> None:
        """Give an interface these addresses, and bring it up."""
        for address in addresses:
            self.ip(of, "address", "add", f"{address}/{64 if ':' in address else 24}", "dev", interface)
        self.ip(of, "link", "set", interface, "up")


def wait_for_carrier(of: str, interface: str) -> None:
    """Wait until the kernel has noticed the carrier of a veth that was brought up before its peer.

    A kernel worker does that. Until it has run, the interface shows NO-CARRIER, and drops what it should send.
    """
    eventually(lambda: " state UP " in run("ip", "-n", of, "link", "show", "dev", interface))


def raw_socket(of: str, ether_type: int = _ETH_P_ALL) -> socket.socket:
    """Return a socket that sends and receives whole frames on a host's eth0."""
    with namespace(of):
        raw = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ether_type))
        raw.bind(("eth0", 0))
    raw.settimeout(WAIT_S)
    return raw


def wait_until_usable(address: str) -> None:
    """Wait until an address of this thread's namespace has its local route.

    Even without duplicate address detection, a new IPv6 address gets that from a kernel worker, which can take long on
    a busy machine. The worker clears the flag `tentative` a moment earlier.
    """

    def usable() -> bool:
        rows = (line.split() for line in Path("/proc/thread-self/net/ipv6_route").read_text().splitlines())
        return any(row[0] == IPv6Address(address).packed.hex() and int(row[8], 16) & _RTF_LOCAL for row in rows)

    if ":" in address and IPv6Address(address).packed.hex() in Path("/proc/thread-self/net/if_inet6").read_text():
        eventually(usable)


def _family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


@contextmanager
def network() -> Iterator[Network]:
    """Create a network in which the load balancer has one interface for each side."""
    with namespaces("client", "balancer", "node") as names:
        net = Network(*names)
        net.add_link("public", (PUBLIC, PUBLIC6), net.client, "eth0", (CLIENT, CLIENT6))
        net.add_link("private", (PRIVATE, PRIVATE6), net.node, "eth0", (NODE, NODE6))
        net.offload(net.client, "tx", "off")  # XDP then sees complete checksums, as it would from a NIC.
        yield net


@contextmanager
def one_arm() -> Iterator[Network]:
    """Create a network in which the load balancer has one interface, `arm`, on a switch with the client and the
    node."""
    with namespaces("client", "balancer", "node", "switch") as (*names, switch):
        net = Network(*names[:3])
        net.ip(switch, "link", "add", "bridge0", "type", "bridge")
        net.address(switch, "bridge0", ())
        ends = (
            (net.balancer, "arm", (PUBLIC, PUBLIC6, PRIVATE, PRIVATE6)),
            (net.client, "eth0", (CLIENT, CLIENT6)),
            (net.node, "eth0", (NODE, NODE6)),
        )
        for number, (host, interface, addresses) in enumerate(ends):
            net.plug(switch, "bridge0", f"port{number}", host, interface, addresses)
        net.offload(net.client, "tx", "off")
        yield net


@contextmanager
def namespaces(*roles: str) -> Iterator[list[str]]:
    """Create a namespace for each role, and remove them and gale's pins for them afterwards."""
    number = next(_COUNT)
    names = [f"dp-{role}-{os.getpid()}-{number}" for role in roles]
    try:
        for name in names:
            run("ip", "netns", "add", name)
            run("ip", "-n", name, "link", "set", "lo", "up")
            with namespace(name):
                Path("/proc/sys/net/ipv6/conf/default/accept_dad").write_text("0")
        yield names
    finally:
        for name in names:
            for pins in find_pins(OWN, f"*-{Path('/run/netns', name).stat().st_ino}"):
                shutil.rmtree(pins)
            subprocess.run(["ip", "netns", "del", name], check=False, capture_output=True)
