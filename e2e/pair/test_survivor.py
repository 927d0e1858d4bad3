"""Tests that the survivor of a pair follows servers, agents, DNS and bans, also through its partner's return.

The machines are set up with `cluster init` and `cluster join`, and one loses power. When it returns, no request may
fail, no connection may break, the address must stay, and the events must show what has happened meanwhile.
"""

import shutil
import socket
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from e2e.comparison.gale_cluster import Gale
from e2e.comparison.hosts import FIRST, SECOND, Host
from e2e.pair.reports import assert_events, await_no_impact
from e2e.pair.site import ADDRESS, INTERFACE
from gale_lab.cluster import Lab
from tests.support.connections import (
    POLL_TIMEOUT_S,
    Endpoint,
    await_served_by,
    connect,
    further_server,
    is_answered,
    node_of,
)
from tests.support.databases import recipe
from tests.support.dns_server import DnsServer, needs_dnsmasq
from tests.support.listed_nodes import mismatch
from tests.support.machines import Machine, create_token
from tests.support.waiting import until

AGENT = "lb-3"
REDIS, WEB, API = ((ADDRESS, port) for port in (6379, 80, 81))
PASSWORD = "correct horse"
BANNED_BRIEFLY, BANNED = "10.77.2.201", "10.77.2.202"
BAN_S = 30
WATCHED_S = 12.0  # This is more than twice as long as a server needs to fail or to recover.
SERVICES = """
[[service]]
name = "web"
port = 80

[[service]]
name = "api"
port = 81
target_port = 80
nodes = ["dns+api.test"]
"""
pytestmark = [
    pytest.mark.release,
    pytest.mark.timeout(900),
    needs_dnsmasq,
    pytest.mark.skipif(not shutil.which("redis-server"), reason="apt-get install redis-server"),
]


@pytest.fixture
def dns(lab: Lab, tmp_path: Path) -> Iterator[DnsServer]:
    server = DnsServer(tmp_path, lab.topology.instance("node-0"))
    yield server
    server.stop()


@pytest.fixture
def agent(lab: Lab, tmp_path: Path) -> Iterator[Machine]:
    """Yield a machine with a web server, on which gale-node is not set up yet."""
    machine = Machine(lab, AGENT, tmp_path)
    with further_server(lab, AGENT, (machine.ip, 80), "web-1"):
        yield machine
    machine.kill()


def start_redis(pair: Gale, name: str, *options: str) -> None:
    command = ["redis-server", "--bind", pair.ip(name), "--save", "", "--dir", "/var/lib"]
    command += ["--requirepass", PASSWORD, "--masterauth", PASSWORD, *options]
    pair.hosts[name].spawn("redis", *command)


def ask_redis(connection: socket.socket, command: str = "set key value") -> str:
    """Run a command, and return the address of the server if it has succeeded, and otherwise the replies."""
    connection.sendall(f'auth "{PASSWORD}"\r\n{command}\r\nconfig get bind\r\n'.encode())
    with connection.makefile() as reader:
        lines = [reader.readline().strip() for _ in range(7)]
    return lines[-1] if lines[1] == "+OK" else str(lines)


def await_writes(lab: Lab, primary: str) -> None:
    def missing() -> str | None:
        try:
            for _ in range(20):
                with connect(lab, "client", REDIS, timeout_s=POLL_TIMEOUT_S) as connection:
                    if wrong := mismatch(ask_redis(connection), primary):
                        return wrong
        except OSError as error:
            return f"writes do not reach {primary}: {error}"
        return None

    until(missing, within_s=10, pause_s=0.2)


def assert_return_is_invisible(pair: Gale, lasting: Mapping[Endpoint, socket.socket]) -> None:
    """Boot the first machine, while old and new connections use the members that the survivor has admitted."""
    services = (REDIS, ask_redis, pair.ip(SECOND)), (WEB, node_of, "web-1"), (API, node_of, "node-1")

    def bring_back() -> None:
        pair.power_on(FIRST)
        start_redis(pair, FIRST)  # Nothing has told it of the promotion, so it claims to be the primary too.
        pair.await_redundancy()
        time.sleep(WATCHED_S)

    with pair.address_stays_on(SECOND), ThreadPoolExecutor(1) as thread:
        returning = thread.submit(bring_back)
        while not returning.done():
            for to, ask, wanted in services:
                with connect(pair.lab, "client", to) as new:
                    assert (ask(lasting[to]), ask(new)) == (wanted, wanted), time.asctime(time.gmtime())
            time.sleep(0.02)
        returning.result()


@pytest.mark.parametrize("reboots", [False, True], ids=["running", "rebooted"])
def test_a_survivor_works_alone(lab: Lab, pair: Gale, dns: DnsServer, agent: Machine, reboots: bool) -> None:
    first, survivor = pair.hosts.values()
    for machine in (first, survivor):
        shutil.copy(dns.resolv_conf, machine.root / "etc")
    for client in (BANNED_BRIEFLY, BANNED):
        Host(lab, "client").shell(f"ip address add {client}/24 dev {INTERFACE}")

    def await_serving(primary: Machine, api: str) -> None:
        await_writes(lab, primary.ip)
        await_served_by(lab, WEB, "web-1")
        await_served_by(lab, API, api)
        until(lambda: None if is_answered(lab, API, source=BANNED_BRIEFLY) else "the ban has not ended", BAN_S)

    dns.serve({"api.test": [pair.ip("node-0")]})
    start_redis(pair, FIRST)
    start_redis(pair, SECOND, "--replicaof", first.ip, "6379")
    pair.set_up(recipe("redis", (first.ip, survivor.ip)) + SERVICES)
    instructions = agent.ctl(f"node join {first.ip} --token {create_token(first, '--role node')} --name web-1")
    agent.start(instructions)
    await_serving(first, "node-0")
    pair.await_redundancy()
    assert is_answered(lab, API, source=BANNED)
    survivor.ctl(f"client ban {BANNED}")
    survivor.ctl(f"client ban {BANNED_BRIEFLY} --for {BAN_S}s")

    pair.power_off(FIRST)
    await_served_by(lab, API, "node-0")
    assert not is_answered(lab, API, source=BANNED_BRIEFLY)
    with connect(lab, "client", (survivor.ip, 6379)) as connection:
        assert ask_redis(connection, "replicaof no one") == survivor.ip
    dns.serve({"api.test": [pair.ip("node-1")]})
    await_writes(lab, survivor.ip)
    agent.stop()
    until(lambda: "the stopped agent's server is in use" if is_answered(lab, WEB) else None, within_s=10, pause_s=0.2)
    agent.start(instructions)
    await_serving(survivor, "node-1")
    if reboots:
        pair.power_off(SECOND)
        pair.power_on(SECOND)
        start_redis(pair, SECOND)
        await_serving(survivor, "node-1")
    assert not is_answered(lab, API, source=BANNED)
    await_no_impact(survivor, quorum=False)

    with ExitStack() as stack:
        lasting = {
            to: stack.enter_context(connect(lab, "client", to, source=BANNED_BRIEFLY)) for to in (REDIS, WEB, API)
        }
        assert_return_is_invisible(pair, lasting)
        # The partner must have got these connections, although their servers were admitted without it.
        pair.power_off(SECOND)
        assert (node_of(lasting[WEB]), node_of(lasting[API])) == ("web-1", "node-1")
    assert not is_answered(lab, API, source=BANNED)
    stories = (
        [f"address {ADDRESS}: served by {survivor.ip}"],
        [f"(member|node) {survivor.ip}: routing"],
        ["node web-1: left", "node web-1: routing"],
        [f"node .*{pair.ip('node-1')}.*: routing"],
        [f"client {BANNED_BRIEFLY}: admitted"],
    )
    assert_events(first, *([*story, "quorum: present"] for story in stories))
