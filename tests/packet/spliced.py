"""Provide a network with services whose handshakes gale answers, and real sockets on both of its sides."""

import socket
import ssl
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import cache
from ipaddress import ip_address
from pathlib import Path

from gale.core.forwarding.plan import SetNode, SetSlots
from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.settings import DataplaneSettings, Listener, ListenerOption, Splicing
from tests.packet import live
from tests.packet.network import NODE, NODE6, PUBLIC, PUBLIC6, Network, eventually, namespace, run
from tests.packet.oracle.proxy import header
from tests.support.timeouts import WAIT_S

TLS = 443
BINARY = ListenerOption.PROXY_PROTOCOL
TEXT = ListenerOption.PROXY_PROTOCOL | ListenerOption.PROXY_TEXT
SERVICES = {
    listener.service: listener
    for listener in (
        Listener("named", PUBLIC, TLS, "tcp", 8001, server_names=("named.example",)),
        Listener("binary", PUBLIC, TLS, "tcp", 8002, options=BINARY, server_names=("binary.example",)),
        Listener("text", PUBLIC, TLS, "tcp", 8003, options=TEXT, server_names=("text.example",)),
        Listener("cookies", PUBLIC, 80, "tcp", 8004, cookies=Splicing.COOKIES_ALWAYS),
        Listener("mail", PUBLIC, 25, "tcp", 8005, options=BINARY, cookies=Splicing.COOKIES_ALWAYS),
    )
}
ADDRESSES = PUBLIC, PUBLIC6
SETTINGS = replace(
    live.SETTINGS,
    listeners=tuple(replace(listener, address=address) for listener in SERVICES.values() for address in ADDRESSES),
)


@cache
def client_hello(name: str, padding: int = 0) -> bytes:
    """Return OpenSSL's ClientHello for a server name. It is about `padding` bytes longer than usual."""
    context, outgoing = ssl.create_default_context(), ssl.MemoryBIO()
    context.set_ecdh_curve("prime256v1")  # With the post-quantum key of OpenSSL 3.5, it would always take two segments.
    if padding:
        context.set_alpn_protocols([f"{number:099}" for number in range(padding // 100)])
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname=name).do_handshake()
    return outgoing.read()


def first_bytes(service: str, padding: int = 0) -> bytes:
    """Return what a client has to send to reach a service."""
    return b"".join(client_hello(name, padding) for name in SERVICES[service].server_names)


def header_for(client: socket.socket, version: int = 2) -> bytes:
    """Return the PROXY header that describes a client's connection."""
    source, destination = ((ip_address(end[0]).packed, end[1]) for end in (client.getsockname(), client.getpeername()))
    return header(source, destination, version)


def proxy_header(service: str, client: socket.socket) -> bytes:
    """Return the PROXY header that a service's server must get for this client, if any."""
    options = SERVICES[service].options
    if ListenerOption.PROXY_PROTOCOL not in options:
        return b""
    return header_for(client, 1 if ListenerOption.PROXY_TEXT in options else 2)


@dataclass
class Site:
    """A Site is a network with a running data plane, and a listening socket for each service on its node."""

    net: Network
    dataplane: BpfDataplane
    listening: dict[str, socket.socket]

    def accept(self, service: str) -> socket.socket:
        server, _ = self.listening[service].accept()
        server.settimeout(WAIT_S)
        return server

    @contextmanager
    def connection(
        self, service: str, address: str = PUBLIC, padding: int = 0
    ) -> Iterator[tuple[socket.socket, socket.socket]]:
        """Yield both ends of a new connection, after checking that the server has got the right first bytes."""
        with self.net.connect(SERVICES[service].port, address=address) as client:
            client.sendall(first_bytes(service, padding))
            with self.accept(service) as server:
                expected = proxy_header(service, client) + first_bytes(service, padding)
                assert live.receive(server, len(expected)) == expected
                yield client, server

    def give_slots(self, service: str, *nodes: int) -> None:
        owners = b"".join(node.to_bytes(2, "little") for node in nodes) * (live.SLOTS // len(nodes))
        with namespace(self.net.balancer):
            self.dataplane.perform(SetSlots(service, owners))

    def add_node(self, number: int, address: str, address6: str) -> None:
        with namespace(self.net.balancer):
            self.dataplane.perform(SetNode(number, address, address6))
            eventually(lambda: live.reachable(self.dataplane))


def statistic(host: str, name: str) -> int:
    """Return one of a host's TCP counters, by the name that nstat gives it."""
    with namespace(host):
        return int(run("nstat", "-asz", name).split()[2])


@contextmanager
def sysctl(host: str, name: str, value: str) -> Iterator[None]:
    """Change one of a host's settings in net.ipv4 for a while."""
    path = Path("/proc/sys/net/ipv4", name)
    with namespace(host):
        before = path.read_text()
        path.write_text(value)
    try:
        yield
    finally:
        with namespace(host):
            path.write_text(before)


@contextmanager
def firewall(host: str, rule: str, hook: str = "input") -> Iterator[None]:
    """Give a host one nftables rule for a while."""
    with namespace(host):
        run("nft", f"table inet {hook}_rule {{ chain only {{ type filter hook {hook} priority 0; {rule}; }}; }}")
    try:
        yield
    finally:
        with namespace(host):
            run("nft", f"delete table inet {hook}_rule")


@contextmanager
def spliced_site(net: Network, settings: DataplaneSettings = SETTINGS) -> Iterator[Site]:
    """Serve SERVICES in a network. Node 1 has every slot."""
    with ExitStack() as stack:
        with namespace(net.balancer):
            dataplane = stack.enter_context(closing(BpfDataplane(settings)))
        site = Site(net, dataplane, {})
        site.add_node(1, NODE, NODE6)
        for service, listener in SERVICES.items():
            site.give_slots(service, 1)
            site.listening[service] = stack.enter_context(net.listen_anywhere(listener.target_port))
        with namespace(net.balancer):
            dataplane.attach()
            assert live.reachable(dataplane)
        yield site
