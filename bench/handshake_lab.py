"""Measures new connections whose handshake gale answers, in the lab of bench/forwarder_lab.py."""

import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from functools import partial

from bench import contestants
from bench.forwarder_lab import FORWARDER, FORWARDER_CORE, ForwarderLab, wait_listening
from bench.honest_clients import SERVER_NAME, HonestClients, client_hello
from bench.load_generators import cpu_sample
from gale.errors import HostError
from gale_lab import netns, processes
from gale_lab.topology import NODE_HTTP_PORT
from tests.support.losses import set_losses

NAMED, PLAIN, HAPROXY = "gale, by name", "gale, plain l4", "HAProxy, by name"
SETTINGS = ("off", "auto", "always")
WEB_PORTS = {NAMED: 8443, HAPROXY: 8444}
"""These ports lead to nginx. All others are the same on the nodes, where HonestClients listens."""
FLOODED_PORTS = {"off": 9001, "auto": 9002, "always": 9003, NAMED: 9004, HAPROXY: 9005}
CLIENT_FIRST_PORTS = {"off": 9011, "auto": 9012, "always": 9013}
SERVER_FIRST_PORTS = {"off": 9021, "auto": 9022, "always": 9023}
AT_ONCE = 24
CLIENTS_PER_S = 200
FIRST_TRY_S = 0.9  # TCP retransmits a SYN after one second.
PATIENCE_S = 8.0
LOSS = 10  # This percentage of frames is lost in each direction between the clients and the load balancer.
MILD_FLOOD = 2_000  # Each service gets this many forged SYNs per second.
CROWD = 1_500  # This many clients come to each service within one second.
READY_WITHIN_S = 30
RING = 4_096  # A network card's receive ring holds this many frames.


def add_services(testbed: ForwarderLab) -> None:
    """Add the services to the running gale-lb and to its file."""
    names = f'server_names = ["{SERVER_NAME}"]'
    keys = {WEB_PORTS[NAMED]: f"{names}\ntarget_port = {NODE_HTTP_PORT}", FLOODED_PORTS[NAMED]: names}
    for ports in (FLOODED_PORTS, CLIENT_FIRST_PORTS, SERVER_FIRST_PORTS):
        keys |= {ports[setting]: f'syn_cookies = "{setting}"' for setting in SETTINGS}
    with testbed.lab.store.config(FORWARDER).open("a") as file:
        file.writelines(f'[[service]]\nname = "port-{port}"\nport = {port}\n{text}\n' for port, text in keys.items())
    os.kill(testbed.lab.running(FORWARDER)["lb"].pid, signal.SIGHUP)
    _wait_for_answers(testbed)


@contextmanager
def gale(testbed: ForwarderLab) -> Iterator[None]:
    """Run gale-lb with the services of `add_services`, and detach it afterwards."""
    with contestants.gale(testbed):
        _wait_for_answers(testbed)
        testbed.tune_links()
        yield


def _wait_for_answers(testbed: ForwarderLab) -> None:
    ports = {*FLOODED_PORTS.values(), *CLIENT_FIRST_PORTS.values(), *SERVER_FIRST_PORTS.values()}
    ports.remove(FLOODED_PORTS[HAPROXY])
    deadline_s = time.monotonic() + READY_WITHIN_S
    with closing(HonestClients(testbed, dict.fromkeys(ports, False))) as clients:
        while min(clients.run(ports, 1, 0, FIRST_TRY_S).values()) < 100:
            if time.monotonic() > deadline_s:
                raise HostError(f"the new services do not answer: see {testbed.lab.store.log(FORWARDER)}")
            time.sleep(0.5)


@contextmanager
def haproxy(testbed: ForwarderLab) -> Iterator[None]:
    """Run HAProxy with one thread on the forwarder's core. It routes by `req.ssl_sni`, and does not decrypt."""
    text = "global\n nbthread 1\n maxconn 4000\ndefaults\n mode tcp\n balance roundrobin\n option splice-auto\n"
    text += "".join(f" timeout {kind} 5s\n" for kind in ("connect", "client", "server"))
    for port, target_port in ((WEB_PORTS[HAPROXY], NODE_HTTP_PORT), (FLOODED_PORTS[HAPROXY], FLOODED_PORTS[HAPROXY])):
        text += f"frontend front-{port}\n bind {testbed.address}:{port} backlog 4096\n tcp-request inspect-delay 5s\n"
        text += " tcp-request content accept if { req.ssl_hello_type 1 }\n"
        text += f" use_backend shop-{port} if {{ req.ssl_sni -i {SERVER_NAME} }}\nbackend shop-{port}\n"
        text += "".join(f" server {node.name} {node.private}:{target_port}\n" for node in testbed.nodes)
    file = testbed.lab.store.config("haproxy").with_suffix(".cfg")
    file.write_text(text)
    command = ["taskset", "-c", str(FORWARDER_CORE), "haproxy", "-db", "-f", str(file)]
    started = processes.spawn(testbed.forwarder.namespace, command, testbed.lab.store.log(FORWARDER))
    try:
        wait_listening(testbed.lab, testbed.forwarder, FLOODED_PORTS[HAPROXY], started)
        testbed.tune_links()
        yield
    finally:
        processes.end([started], grace_s=2)
        # The minimal servers have gone, so HAProxy's last connections can never close. They would keep their ports for
        # minutes, and get the replies to any flow of gale's that has the same port (docs/NETWORKS.md).
        testbed.run(FORWARDER, ["ss", "--kill", "--tcp", "dport", "=", f":{NODE_HTTP_PORT}"])


def real_connection_us(testbed: ForwarderLab, port: int, seconds: float) -> float:
    """Return the forwarder's CPU time for a connection between Linux sockets.

    The client sends a ClientHello. nginx, which does not speak TLS here, answers with an error page and closes.
    """

    def connect_for_a_while() -> int:
        answered, end_s = 0, time.monotonic() + seconds
        while time.monotonic() < end_s:
            with ExitStack() as stack:
                clients = [stack.enter_context(socket.socket()) for _ in range(AT_ONCE)]
                for client in clients:
                    client.setblocking(False)
                    client.connect_ex((testbed.address, port))
                for client in clients:
                    client.settimeout(5)
                    client.sendall(client_hello())
                for client in clients:
                    if not b"".join(iter(partial(client.recv, 4096), b"")):
                        raise ConnectionError("it was closed without an answer")
            answered += AT_ONCE
        return answered

    before = cpu_sample()
    try:
        answered = netns.inside(testbed.client.namespace, connect_for_a_while)
    except OSError as error:
        raise HostError(f"a connection to port {port} has failed, so there is no figure: {error}") from error
    return 1e6 * cpu_sample().busy_s(before) / answered


@contextmanager
def flood(testbed: ForwarderLab, ports: Iterable[int], rate: float = float("inf")) -> Iterator[list[float]]:
    """Send forged SYNs from the lab's client during the block. Afterwards the list holds the rate that was sent."""
    mac = testbed.run(FORWARDER, ["ip", "-br", "link", "show", "public"]).split()[2]
    command = [sys.executable, "-m", "bench.syn_sender", "--interface", "public", "--mac", mac, "--rate", str(rate)]
    command += ["--host", testbed.address, "--ports", *map(str, ports)]
    # Like interrupts, the links must preempt the sender, because their queues hold only 256 frames.
    testbed.tune_links(realtime=True)
    sent: list[float] = []
    with subprocess.Popen(
        testbed.lab.command(testbed.client.name, command), stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0
    ) as sender:
        assert sender.stdin
        assert sender.stdout
        if not sender.stdout.readline():
            raise HostError("the sender of the flood has exited; see its output above")
        sender.stdin.write(b"\n")
        yield sent
        sent.append(float(sender.communicate()[0]))


def set_node_cookies(testbed: ForwarderLab, on: bool) -> None:
    for node in testbed.nodes:
        testbed.run(node.name, ["sysctl", "-qw", f"net.ipv4.tcp_syncookies={on:d}"])


def _on_switch(testbed: ForwarderLab, *command: str) -> str:
    return subprocess.check_output(["ip", "netns", "exec", testbed.lab.topology.switch_namespace, *command], text=True)


def _lost_on_public_link(testbed: ForwarderLab) -> int:
    """Return how many frames the forwarder's public link has dropped in both directions, because a queue was full."""
    port = f"{FORWARDER}-pub"
    ends = (
        _on_switch(testbed, "ip", "-j", "-s", "link", "show", port),
        testbed.run(FORWARDER, ["ip", "-j", "-s", "link", "show", "public"]),
    )
    (queue,) = json.loads(_on_switch(testbed, "tc", "-j", "-s", "qdisc", "show", "dev", port, "root"))
    return int(queue["drops"] + sum(json.loads(end)[0]["stats64"]["tx"]["dropped"] for end in ends))


def served_in_largest_flood(testbed: ForwarderLab, contestant: str, seconds: int) -> tuple[float, float, int]:
    """Return the percentage of clients served at the first try, the SYNs per second, and the frames that the link lost.

    The clients and the flood begin at once. A veth holds only 256 frames, and a virtual processor may take longer to
    wake up than those take to arrive. So the link gets a queue of the size that a network card has.
    """
    port = FLOODED_PORTS[contestant]
    set_node_cookies(testbed, on=False)
    _on_switch(testbed, "tc", "qdisc", "replace", "dev", f"{FORWARDER}-pub", "root", "pfifo", "limit", str(RING))
    lost_before = _lost_on_public_link(testbed)
    with closing(HonestClients(testbed, {port: False})) as clients, flood(testbed, [port]) as sent:
        served = clients.run([port], CLIENTS_PER_S * seconds, seconds, FIRST_TRY_S)
    return served[port], sent[0], _lost_on_public_link(testbed) - lost_before


def served_by_setting(testbed: ForwarderLab, seconds: int) -> Iterator[tuple[str, Mapping[str, float]]]:
    """Yield the percentage of clients served within PATIENCE_S for each situation and setting of `syn_cookies`.

    The nodes have their own SYN cookies on, as Linux has by default. The situations without a flood come first.
    """
    speaks_first = {port: ports is SERVER_FIRST_PORTS for _, ports in _PROTOCOLS for port in ports.values()}
    usual = CLIENTS_PER_S * seconds, seconds
    set_node_cookies(testbed, on=True)
    with closing(HonestClients(testbed, speaks_first)) as clients:
        for situation, is_flooded, loss, arrivals in (
            ("no flood, no loss", False, 0, usual),
            (f"no flood, {LOSS} % loss", False, LOSS, usual),
            (f"no flood, {LOSS} % loss, {CROWD:,} clients in a second", False, LOSS, (CROWD, 1)),
            ("flood, no loss", True, 0, usual),
            (f"flood, {LOSS} % loss", True, LOSS, usual),
        ):
            with ExitStack() as stack:
                ends = testbed.client.name, FORWARDER
                set_losses(testbed.lab.topology, {ends: loss, (ends[1], ends[0]): loss})
                stack.callback(set_losses, testbed.lab.topology, {})
                if is_flooded:
                    stack.enter_context(flood(testbed, speaks_first, MILD_FLOOD * len(speaks_first)))
                served = clients.run(speaks_first, *arrivals, PATIENCE_S)
            for protocol, ports in _PROTOCOLS:
                yield f"{protocol}; {situation}", {setting: served[port] for setting, port in ports.items()}


_PROTOCOLS = ("client speaks first", CLIENT_FIRST_PORTS), ("server speaks first", SERVER_FIRST_PORTS)
