"""Tests that real nginx, HAProxy and Postfix learn their clients' addresses from the PROXY header."""

import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path

import pytest

from gale_lab.cluster import Lab
from tests.support import haproxy
from tests.support.commands import filtered, needs
from tests.support.connections import (
    connect,
    server_files,
    service_addresses,
    service_endpoint,
    serving,
    start_tls,
)
from tests.support.ctl import Ctl
from tests.support.faults import HostFaults
from tests.support.floating import move_address, wait_for_holder, wait_for_new_holder
from tests.support.labs import CLUSTER, COLOCATED, LISTED
from tests.support.listed_nodes import await_programs, edit, member_counts, mismatch, phases, rewrite
from tests.support.waiting import until

pytestmark = [pytest.mark.release, needs("nginx", "haproxy", "postfix", "wireguard-go")]

NGINX, NGINX_TLS, HAPROXY, POSTFIX, NGINX_TEXT, HAPROXY_TEXT = PORTS = 81, 443, 82, 25, 83, 84
TEXT_PORTS = NGINX_TEXT, HAPROXY_TEXT  # These services send version 1 of the header.
CHECKS = dict.fromkeys(PORTS, 'http = "/"') | {NGINX_TLS: 'http = "/", tls = true', POSTFIX: "tcp = true"}
UNCHECKED = """[[service]]
name = "unchecked"
port = 91
target_port = 81
proxy_protocol = true
balance = "least_connections"
deny = ["192.0.2.0/24"]
"""
FILES = {
    "nginx.conf": """daemon off; master_process off; pid HERE/pid; error_log stderr; events {}
        http { access_log off; server {
            listen [::]:81 ipv6only=off proxy_protocol; listen [::]:443 ipv6only=off ssl proxy_protocol;
            listen [::]:83 ipv6only=off proxy_protocol;
            ssl_certificate HERE/crt; ssl_certificate_key HERE/key; ssl_protocols TLSv1.3;
            return 200 "client=[$proxy_protocol_addr]:$proxy_protocol_port\\n"; } }
    """,
    "haproxy.cfg": """frontend web
        mode http
        timeout client 2m
        bind :::82 v4v6 accept-proxy
        bind :::84 v4v6 accept-proxy
        http-request return status 200 content-type text/plain lf-string "client=[%[src]]:%[src_port]\\n"
""",
    "main.cf": """compatibility_level = 3.6
queue_directory = HERE/queue
data_directory = HERE/data
myhostname = mail.example
alias_maps =
maillog_file = /dev/stdout
smtpd_peername_lookup = no
smtpd_client_event_limit_exceptions = static:all
smtpd_upstream_proxy_protocol = haproxy
smtpd_upstream_proxy_timeout = 90s
smtpd_reject_footer = client=[$client_address]:$client_port
""",
    "master.cf": "25 inet n - n - - smtpd\nproxymap unix - - n - - proxymap\npostlog unix-dgram n - n - 1 postlogd\n",
}


def connect_to_port(lab: Lab, version: int, port: int, client: str = "client") -> socket.socket:
    # A client on a load balancer is known by its private address.
    source = lab.topology.instance(client).address("private", version) or ""
    return connect(lab, client, service_endpoint(lab, port, version), source=source, timeout_s=90)


def ask(connection: socket.socket, padding: int = 0) -> None:
    """Send a request, and check that the server names this end of the connection as its client."""
    with connection.makefile("rb") as lines:
        if connection.getpeername()[1] == POSTFIX:
            assert lines.readline().startswith(b"220 ")
            connection.sendall(b"WHO\r\n")
        else:
            connection.sendall(b"GET / HTTP/1.1\r\nHost: gale\r\nX: " + b"x" * padding + b"\r\n\r\n")
        response = next((line.decode() for line in lines if b"client=" in line), "")
    assert response.strip().endswith("client=[{}]:{}".format(*connection.getsockname()))


def visit(lab: Lab, version: int, port: int, padding: int) -> None:
    with connect_to_port(lab, version, port) as plain, start_tls(plain) if port == NGINX_TLS else plain as connection:
        ask(connection, padding)


def visit_all(lab: Lab, times: int = 1) -> None:
    cases = [(version, port, padding) for version in (4, 6) for port in PORTS for padding in (0, 4000)] * times
    with ThreadPoolExecutor(24) as threads:
        list(threads.map(lambda case: visit(lab, *case), cases))


def explained(lab: Lab, port: int) -> str:
    ends = f"{lab.topology.client.public}:40000", f"{dict(lab.topology.lbs[0].serves)[4]}:{port}"
    # The first call compiles a program.
    return Ctl.of(lab)("explain --timeout 100", *ends, code=None)


def unserved(lab: Lab) -> str | None:
    try:
        visit_all(lab)
    except ConnectionError as error:
        return str(error)
    return None


@contextmanager
def servers(lab: Lab, logs: Path, node: str = "node-0") -> Iterator[None]:
    """Run the three servers on a node, and add their services. The node gets connections only once CHECKS pass."""
    with server_files(FILES) as folder, ExitStack() as stack:
        for command in (
            ["nginx", "-e", "stderr", "-c", f"{folder}/nginx.conf"],
            haproxy.command(folder / "haproxy.cfg", "-n", "500"),
            ["postfix", "-c", str(folder), "start-fg"],
        ):
            stack.enter_context(serving(lab, node, command, logs / command[0]))
        addresses = service_addresses(lab)
        tables = "".join(
            f'[[service]]\nname = "at-{port}"\nport = {port}\naddresses = {addresses}\nnodes = ["{node}"]\n'
            f"proxy_version = {1 if port in TEXT_PORTS else 2}\n"
            f"proxy_protocol = true\ncheck = {{ {check}, timeout = '30s' }}\n"
            for port, check in CHECKS.items()
        )
        edit(lab, lambda text: text + tables)
        until(lambda: mismatch({member_counts(lab).get(f"at-{port}") for port in PORTS}, {1}), within_s=30, pause_s=0.2)
        await_programs(lab)
        until(partial(unserved, lab), within_s=60)
        yield


def under_loss(lab: Lab) -> None:
    """Visit all servers while every tenth client packet is dropped. Checks use lower ports and are not affected."""
    with filtered(lab, "node-0", f"tcp dport {set(PORTS)} tcp sport > 1023 numgen inc mod 10 == 0 drop"):
        visit_all(lab, 6)


@pytest.mark.lab(LISTED)
def test_with_loss_cookies_and_the_holders_death(lab: Lab, faults: HostFaults, tmp_path: Path) -> None:
    with servers(lab, tmp_path), ExitStack() as stack:
        wait_for_holder(lab)
        under_loss(lab)
        lab.run("node-0", ["sysctl", "net.ipv4.tcp_syncookies=2"]).check_returncode()
        for padding in (0, 4000):
            with filtered(lab, "node-0", "tcp dport { 81, 83 } tcp sport > 1023 tcp flags psh drop"):
                headless = [stack.enter_context(connect_to_port(lab, 4, port)) for port in (NGINX, NGINX_TEXT)]
            for connection in headless:
                ask(connection, padding)
        lab.run("node-0", ["sysctl", "net.ipv4.tcp_syncookies=1"]).check_returncode()

        def opened() -> list[socket.socket]:
            ends = product((NGINX, NGINX_TEXT, POSTFIX), (4, 6))
            return [stack.enter_context(connect_to_port(lab, version, port)) for port, version in ends]

        with_header = opened()
        visit_all(lab)
        gone = wait_for_holder(lab)
        with filtered(lab, "node-0", "tcp dport { 25, 81, 83 } tcp sport > 1023 tcp flags psh drop"):
            half_open = opened()
            without_header = [stack.enter_context(connect_to_port(lab, version, HAPROXY)) for version in (4, 6)]
            lab.kill(gone)
            faults.isolate(gone)
            wait_for_new_holder(lab, gone)
        # A half-open connection that the new holder has missed needs the node's next SYN/ACK after the client's data.
        # The node sends its last one after 31 seconds, so no connection may wait for another.
        survivors = *with_header, *without_header, *half_open[:4]
        with ThreadPoolExecutor(len(survivors)) as threads:
            list(threads.map(ask, survivors))
        visit_all(lab)


@pytest.mark.discards
@pytest.mark.lab(replace(CLUSTER, load_balancers=1, nodes=1, ipv6=True, wireguard=True, checks_timeout="3s"))
def test_over_wireguard_through_restarts_and_a_switch(lab: Lab, tmp_path: Path) -> None:
    with servers(lab, tmp_path), ExitStack() as stack:
        under_loss(lab)
        lab.stop("node-0")
        file = lab.store.config("node-0")
        file.write_text(file.read_text() + '[health]\nhttp = "https://127.0.0.1/"\nverify = false\ntimeout = "30s"\n')
        lab.start("node-0")
        until(lambda: mismatch(phases(lab), {"node-0": "routing"}), within_s=30)
        until(partial(unserved, lab), within_s=30)
        until(lambda: mismatch("PROXY header" in explained(lab, POSTFIX), True), within_s=120)
        assert Ctl.of(lab)("service list").count("proxy_protocol") == len(PORTS)
        established = stack.enter_context(connect_to_port(lab, 6, POSTFIX))
        with filtered(lab, "node-0", "tcp dport 25 tcp flags psh drop"):
            half_open = stack.enter_context(connect_to_port(lab, 4, POSTFIX))
            edit(lab, lambda text: text.replace("proxy_protocol = true\ncheck = { tcp", "check = { tcp"))
            until(lambda: mismatch("PROXY header" in explained(lab, POSTFIX), False), within_s=30)
            lab.kill("lb-0")
            lab.start("lb-0")
            lab.wait_routing(60)
        ask(half_open)
        ask(established)


@pytest.mark.lab(COLOCATED)
def test_on_the_load_balancer_itself_beside_a_node_that_refuses(lab: Lab, tmp_path: Path) -> None:
    ctl = Ctl.of(lab)
    wait_for_holder(lab)
    move_address(lab, "lb-0")
    rewrite(lab, lambda text: text.replace('services = ["default"]\n', "", 1) + UNCHECKED)
    with servers(lab, tmp_path, "lb-0"):
        until(lambda: mismatch(member_counts(lab).get("unchecked"), 2), within_s=30)
        for client, version in product(("client", "lb-0"), (4, 6)):
            for padding in (0, 4000) * 10:
                with connect_to_port(lab, version, 91, client) as connection:
                    ask(connection, padding)
            with filtered(lab, "lb-0", "tcp dport 81 tcp sport > 1023 tcp flags psh drop"):
                headless = connect_to_port(lab, version, NGINX, client)
            with headless:
                ask(headless)
        assert "retry_asked" in ctl("counters")
