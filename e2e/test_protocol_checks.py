"""Tests the checks for DNS against a real server, and that gale follows a switchover of Redis.

The Redis services come from the manual and from an imported haproxy.cfg. e2e/servers has the other ready-made checks.
"""

import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from gale.config.writing import to_toml
from gale_lab.cluster import Lab
from tests.support.commands import needs
from tests.support.connections import server_files, service_addresses, serving
from tests.support.ctl import Ctl
from tests.support.databases import CHECKS_PAGE, imported_service
from tests.support.labs import BARE
from tests.support.listed_nodes import edit, mismatch, status_page
from tests.support.waiting import until

OPTIONS = BARE
pytestmark = [pytest.mark.release, needs("redis-server", "dnsmasq")]

PASSWORD = "correct horse"
HAPROXY = r"""listen redis
    bind :6400
    option tcp-check
    tcp-check connect
    tcp-check send AUTH\ watch\ Sesame\r\n
    tcp-check expect string +OK
    tcp-check send PING\r\n
    tcp-check expect string +PONG
    tcp-check send info\ replication\r\n
    tcp-check expect string role:master
    tcp-check send QUIT\r\n
    tcp-check expect string +OK
    server a FIRST:6379 check inter 1s
    server b SECOND:6379 check inter 1s
"""
# This one does not ask in the usual words, so it is imported as steps.
UNUSUAL_HAPROXY = HAPROXY.replace("6400", "6401").replace(r"info\ replication", "info")
DNSMASQ = [
    *("dnsmasq", "--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts"),
    *("--local=/example/", "--host-record=db.example,192.0.2.1"),
]
CHECKS = [  # Each has a member's port, its check, and a part of the reason for which it fails, or "" if it passes.
    (6379, f'protocol = "redis", password = "{PASSWORD}"', ""),
    (6379, 'protocol = "redis"', "NOAUTH"),
    (6379, 'protocol = "redis", password = "Sesame"', "WRONGPASS"),
    (6380, 'protocol = "redis", tls = true, user = "watch", password = "Sesame"', ""),
    (6380, 'protocol = "redis", tls = true, verify = true', "its certificate is refused"),
    (53, 'protocol = "dns", query = "db.example"', ""),
    (53, 'protocol = "dns", query = "db.example A", tcp = true', ""),
    (53, 'protocol = "dns", query = "gone.example"', "NXDOMAIN"),
    (53, 'protocol = "dns", query = "elsewhere.test", tcp = true', "REFUSED"),
    (54, 'protocol = "dns", query = "db.example"', "udp 54: Connection refused"),
    (53, 'udp = true, interval = "1s"', ""),
]


def redis_server(folder: Path, *options: str) -> list[str]:
    access = ["--requirepass", PASSWORD, "--masterauth", PASSWORD, "--user", "watch", "on", ">Sesame", "+ping", "+info"]
    return ["redis-server", "--dir", str(folder), "--save", "", "--repl-diskless-sync-delay", "0", *access, *options]


@contextmanager
def servers(lab: Lab, logs: Path) -> Iterator[None]:
    """Run Redis and dnsmasq on node-0, and a replica of its Redis on node-1."""
    with server_files({}) as folder, ExitStack() as stack:
        tls = f"--tls-port 6380 --tls-auth-clients no --tls-cert-file {folder}/crt --tls-key-file {folder}/key"
        stack.enter_context(serving(lab, "node-0", redis_server(folder, *tls.split()), logs / "redis"))
        stack.enter_context(serving(lab, "node-0", DNSMASQ, logs / "dnsmasq"))
        replica = redis_server(logs, "--replicaof", str(lab.topology.instance("node-0").private), "6379")
        stack.enter_context(serving(lab, "node-1", replica, logs / "replica"))
        yield


def redis_services(lab: Lab, file: Path, first: str, second: str) -> str:
    """Return the manual's service at port 6379, two imported ones at 6400 and 6401, and the replica's at 6402."""
    (tables,) = re.findall(r"<!-- redis -->\n```toml\n(.*?)```", CHECKS_PAGE.read_text(), re.DOTALL)
    tables = tables.replace("10.0.0.7", first).replace("10.0.0.8", second)
    replica = tables.replace('"redis"\nport', '"replica"\nport = 6402\ntarget_port').replace("master", "replica")
    imported = []
    for port, text in ((6400, HAPROXY), (6401, UNUSUAL_HAPROXY)):
        file.write_text(text.replace("FIRST", first).replace("SECOND", second))
        keys = imported_service(lab, file)
        assert ("steps" in keys["check"]) == (text is UNUSUAL_HAPROXY)
        imported.append({**keys, "name": f"imported-{port}", "port": port, "nodes": [first, second]})
    return tables + replica + to_toml({"service": imported})


def wrong_result(lab: Lab) -> str | None:
    """Name the services whose checks do not have the expected results, after the switchover."""
    lab.check_running()
    services = {service["name"]: service for service in status_page(lab)["services"]}
    expected = [(f"check-{number}", int(not reason), reason) for number, (_, _, reason) in enumerate(CHECKS)]
    wrong = []
    for name, routing, reason in (*expected, ("redis", 1, 'redis tcp 6379: unexpected answer: "role:slave"')):
        service = services[name]
        reasons = " ".join(failure["reason"] for failure in service["failures"])
        if service["nodes"] != routing or reason not in reasons:
            wrong.append(f"{name} to have {routing} healthy and the reason {reason!r}: {service['nodes']}, {reasons!r}")
    return "; ".join(wrong) or None


def test_checks_of_real_servers_and_a_switchover_of_redis(lab: Lab, tmp_path: Path) -> None:
    first, second = (str(node.private) for node in lab.topology.node_instances)
    (public,) = service_addresses(lab)
    tables = redis_services(lab, tmp_path / "haproxy.cfg", first, second) + "".join(
        f'[[service]]\nname = "check-{number}"\nport = {7100 + number}\n'
        f'nodes = ["{first}:{port}"]\ncheck = {{ {check}, timeout = "5s" }}\n'
        for number, (port, check, _) in enumerate(CHECKS)
    )

    def redis(machine: str, address: str, port: int, *command: str) -> str:
        client = ["timeout", "5", "redis-cli", "-h", address, "-p", str(port), "--no-auth-warning", "-a", PASSWORD]
        return lab.run(machine, [*client, *command], 90).stdout.strip()

    def misrouted(primary: str, replica: str) -> str | None:
        for port, wanted in ((6379, primary), (6400, primary), (6401, primary), (6402, replica)):
            for _ in range(10):
                if f"laddr={wanted}:6379" not in (connection := redis("client", public, port, "client", "info")):
                    return f"port {port} to lead to {wanted}: {connection}"
        return None

    with servers(lab, tmp_path):
        edit(lab, lambda text: text + tables)
        until(lambda: misrouted(first, second), within_s=30, pause_s=0.2)
        until(lambda: mismatch(redis("client", public, 6400, "set", "before", "1"), "OK"), within_s=10)
        until(lambda: mismatch(redis("client", public, 6402, "get", "before"), "1"), within_s=10, pause_s=0.2)

        until(lambda: mismatch(redis("node-1", second, 6379, "replicaof", "no", "one"), "OK"), within_s=10)
        until(lambda: mismatch(redis("node-0", first, 6379, "replicaof", second, "6379")[:2], "OK"), within_s=10)
        until(lambda: misrouted(second, first), within_s=30, pause_s=0.2)
        until(lambda: mismatch(redis("client", public, 6400, "set", "after", "2"), "OK"), within_s=10)
        until(lambda: mismatch(redis("client", public, 6402, "get", "after"), "2"), within_s=10, pause_s=0.2)

        # The former primary returns as a primary, as it does after a restart. Whatever it were sent would be lost.
        assert redis("node-0", first, 6379, "replicaof", "no", "one") == "OK"
        until(lambda: None if "already is" in str(status_page(lab)["services"]) else "the rival", 30, 0.5)
        until(lambda: None if "two primaries" in str(status_page(lab)) else "the problem", 10, 0.5)
        assert [redis("client", public, 6379, "incr", "writes") for _ in range(20)] == [str(n + 1) for n in range(20)]
        assert redis("node-1", second, 6379, "get", "writes") == "20"
        assert redis("node-0", first, 6379, "replicaof", second, "6379") == "OK"

        until(lambda: wrong_result(lab), within_s=30, pause_s=0.5)
        assert "check: tcp protocol redis role master password ***" in Ctl.of(lab)("service show redis")
    assert not re.search(f"Sesame|{PASSWORD}", lab.log("lb-0"))
