"""Tests that real servers at their connection limit keep their sessions, and lose them when their machine dies.

The servers are behind a router. Each has a firewall that leaves gale another sign of life.
"""

import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import pytest

from gale.core.health.checks import silent_members
from gale_lab.cluster import Lab
from tests.support import haproxy
from tests.support.commands import filtered, needs, run
from tests.support.connections import connect, listen, open_socket, server_files, service_endpoint, serving
from tests.support.labs import lenient_lab
from tests.support.listed_nodes import await_programs, edit, mismatch, status_page
from tests.support.timeouts import is_readable
from tests.support.waiting import STARTS_WITHIN_S, until, until_found

OPTIONS = lenient_lab(load_balancers=2, nodes=5, agentless=True, floating=True, subnets=True)
pytestmark = [pytest.mark.release, needs("nginx", "apache2", "haproxy", "postfix")]

PORT, BACKUP = 7000, "node-4"
ONLY_SYN = "ct state established accept", f"tcp dport {PORT} tcp flags syn / syn,ack accept"
SERVERS = {  # Each server has a machine, a check, and the packets that its firewall accepts.
    "nginx": ("node-0", 'check = { http = "/" }', ONLY_SYN),  # It hangs up on further clients.
    "apache": ("node-1", "", (f"tcp dport {PORT} accept",)),  # Its kernel resets an unsolicited ACK.
    "postfix": ("node-2", 'check = { protocol = "smtp" }', (*ONLY_SYN, "icmp type echo-request accept")),
    "haproxy": ("node-3", "check = { tcp = true }", ONLY_SYN),  # Only its sessions show that it is alive.
}
FILES = {
    "nginx.conf": """daemon off; master_process off; pid HERE/nginx.pid; events { worker_connections 10; }
        http { access_log off; client_header_timeout 1h; server { listen 7000; return 200; } }""",
    "apache.conf": """LoadModule mpm_prefork_module /usr/lib/apache2/modules/mod_mpm_prefork.so
        LoadModule authz_core_module /usr/lib/apache2/modules/mod_authz_core.so
        ServerName test\nPidFile HERE/apache.pid\nErrorLog HERE/apache.log\nUser nobody\nGroup nogroup\nTimeout 3600
        Listen 0.0.0.0:7000\nListenBacklog 4\nMaxRequestWorkers 5""",
    "haproxy.cfg": """frontend web\nmode http\nbind :7000\nmaxconn 5\ntimeout client 1h
        http-request return status 200""",
    "etc/main.cf": "compatibility_level=3.6\nqueue_directory=HERE/queue\ndata_directory=HERE/data\nalias_maps=\n"
    "myhostname=mail.test\nmaillog_file=/dev/stdout\nsmtpd_peername_lookup=no\ninet_protocols=ipv4\n"
    "smtpd_timeout=1h\nsmtpd_client_connection_count_limit=0",
    "etc/master.cf": "7000 inet n - n - 5 smtpd\nproxymap unix - - n - - proxymap\n"
    "postlog unix-dgram n - n - 1 postlogd",
}


@contextmanager
def servers(lab: Lab, logs: Path) -> Iterator[None]:
    with server_files(FILES) as folder, ExitStack() as stack:
        commands = {
            "nginx": ["nginx", "-e", "stderr", "-c", f"{folder}/nginx.conf"],
            "apache": ["setsid", "apache2", "-d", str(folder), "-f", "apache.conf", "-DFOREGROUND"],
            "postfix": ["postfix", "-c", f"{folder}/etc", "start-fg"],
            "haproxy": haproxy.command(folder / "haproxy.cfg", "-n", "100"),
        }
        for name, (machine, _, accepted) in SERVERS.items():
            stack.enter_context(serving(lab, machine, commands[name], logs / name))
            until_found(partial(run, lab, machine, f"ss -Hltn sport {PORT}"), name, STARTS_WITHIN_S)
            stack.enter_context(filtered(lab, machine, *accepted, "drop"))
        yield


def begin_request(name: str, session: socket.socket) -> socket.socket:
    if name != "postfix":
        session.sendall(b"GET / HTTP/1.1\r\nHost: test\r\n")
    return session


@pytest.mark.discards
def test_full_servers_keep_their_sessions_until_they_die(lab: Lab, tmp_path: Path) -> None:
    def in_use() -> set[str]:
        return SERVERS.keys() & {service["name"] for service in status_page(lab)["services"] if service["nodes"]}

    # Each server is alone in one service, and has a healthy backup in another.
    backup = f'{{ node = "{BACKUP}", backup = true, check = {{ tcp = true }} }}'
    tables = "".join(
        f'[[service]]\nname = "{name}{suffix}"\nport = {port + index}\ntarget_port = {PORT}\n'
        f'nodes = ["{lab.topology.instance(machine).private}:{PORT}", {more}]\n{check}\n'
        for index, (name, (machine, check, _)) in enumerate(SERVERS.items())
        for suffix, port, more in (("", 7100, ""), ("-backed", 7200, backup))
    )
    with ExitStack() as stack:
        stack.enter_context(listen(lab, BACKUP, PORT))
        stack.enter_context(servers(lab, tmp_path))
        edit(lab, lambda text: text + tables)
        until(lambda: mismatch(in_use(), set(SERVERS)), STARTS_WITHIN_S, 0.2)
        await_programs(lab)
        sessions = {
            (name, port): begin_request(name, stack.enter_context(connect(lab, "client", to)))
            for index, name in enumerate(SERVERS)
            for port in (7100, 7200)
            for to in [service_endpoint(lab, port + index)]
        }
        for (name, _), session in sessions.items():
            assert name != "postfix" or session.recv(999).startswith(b"220 ")
        for name, (machine, _, _) in SERVERS.items():
            address = str(lab.topology.instance(machine).private)
            for _ in range(20):
                sessions["haproxy", 7100].sendall(b"A")
                other = stack.enter_context(open_socket(lab, BACKUP, address))
                other.settimeout(0.1)
                with suppress(OSError):
                    other.connect((address, PORT))
                    begin_request(name, other)

        end_s = time.monotonic() + silent_members.WAIT_MS / 1_000 + 15
        while time.monotonic() < end_s:
            sessions["haproxy", 7100].sendall(b"A")
            time.sleep(0.5)
        assert not in_use()
        sessions["haproxy", 7100].sendall(b": b\r\n")
        for (name, port), session in sessions.items():
            if port == 7100:
                session.sendall(b"NOOP\r\n" if name == "postfix" else b"\r\n")
                assert session.recv(999).startswith((b"250 ", b"HTTP/1.1 ")), name
            else:
                assert not is_readable(session, 0), name

        for machine, _, _ in SERVERS.values():
            run(lab, machine, "ip address flush dev private")
        died_s = time.monotonic()
        waiting = {name: sessions[name, 7200] for name in SERVERS}
        while waiting:
            assert time.monotonic() < died_s + 15, waiting.keys()
            for name, session in list(waiting.items()):
                try:
                    session.sendall(b"A")
                except ConnectionResetError:
                    del waiting[name]
            time.sleep(0.1)
