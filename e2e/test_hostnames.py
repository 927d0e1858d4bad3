"""Tests servers by host name with three load balancers, real traffic and a real DNS server."""

import asyncio
import re
import sys
import tomllib
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from e2e.test_member_commands import KEEPS_CONNECTION, program
from gale.core.dns.tracking import Reply
from gale.net import resolver
from gale_lab import netns
from gale_lab.clients.feed import StatusFeed
from gale_lab.cluster import Lab
from tests.support.dns_server import DnsServer, needs_dnsmasq
from tests.support.labs import UP_WITHIN_S, lab_prefix, lenient_lab
from tests.support.listed_nodes import edit
from tests.support.waiting import until

LAB = lenient_lab(agentless=True, nodes=2, ipv6=True)
BOTH = (4, 6)
Stage = tuple[Lab, DnsServer]
pytestmark = [pytest.mark.thorough("starts a lab and a DNS server"), needs_dnsmasq]


@pytest.fixture(scope="module")
def stage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stage]:
    """Yield a lab whose load balancers use a DNS server on node-0. It is not running yet."""
    lab = Lab(lab_prefix("gale-dns"))
    machine = LAB.topology(lab.prefix).instance("node-0")
    dns = DnsServer(tmp_path_factory.mktemp("dns"), machine, "--cname=alias.test,both.test,7", ttl_s=2)
    with ExitStack() as stack:
        lab.down()
        stack.callback(lab.down)
        stack.callback(dns.stop)
        with dns.used_by_new_processes():
            lab.up(LAB)
        lab.wait_routing(UP_WITHIN_S)
        yield lab, dns


@pytest.fixture
def watch(stage: Stage) -> Iterator[StatusFeed]:
    with stage[0].watch(interval_s=0.3) as feed:
        yield feed


def test_lookups_use_the_hosts_file_and_then_dns(stage: Stage) -> None:
    lab, dns = stage
    many = [f"10.9.{number // 200}.{1 + number % 200}" for number in range(600)]  # They do not fit into a datagram.
    dns.serve({"both.test": ["10.9.0.1", "10.9.0.2", "fd00::1"], "six.test": ["fd00::6"], "many.test": many})

    async def look_up() -> None:
        names = resolver.Resolver(dns.environment)
        for name in ("both.test", "both.test.", "both", "alias.test"):
            reply = await names.look_up(name, BOTH)
            assert (reply.addresses, reply.error) == (("10.9.0.1", "10.9.0.2", "fd00::1"), "")
            assert reply.ttl_s == 2
        assert (await names.look_up("six.test", BOTH)).addresses == ("fd00::6",)
        assert len((await names.look_up("many.test", BOTH)).addresses) == resolver.RECORDS_MAX
        assert await names.look_up("none.test", BOTH) == Reply(
            error="DNS says that there is no such name", is_negative=True
        )
        refused = await names.look_up("outside.invalid.", BOTH)
        assert ("REFUSED" in refused.error, refused.is_negative) == (True, False)
        dns.hosts.write_text("nonsense\n10.9.9.1 other BOTH.test # 10.9.9.2\n\n fd00:0::2\tboth.test\n")
        assert await names.look_up("both.test", BOTH) == Reply(("10.9.9.1", "fd00::2"), resolver.HOSTS_TTL_S)
        without_servers = resolver.Resolver({**dns.environment, "GALE_RESOLV_CONF": str(dns.hosts)})
        assert (await without_servers.look_up("other", BOTH)).addresses == ("10.9.9.1",)
        assert "(127.0.0.1: Connection refused)" in (await without_servers.look_up("six.test", BOTH)).error

    netns.inside(lab.topology.instance("lb-0").namespace, lambda: asyncio.run(look_up()))


@pytest.mark.timeout(900)
def test_clients_follow_dns_through_its_failure_and_a_new_leader(stage: Stage, watch: StatusFeed) -> None:
    lab, dns = stage
    first, second = (str(node.private) for node in lab.topology.node_instances)
    first6, second6 = (str(node.address("private", 6)) for node in lab.topology.node_instances)
    addresses = [lb.public for lb in lab.topology.lbs]
    addresses6 = [f"[{lb.address('public', 6)}]" for lb in lab.topology.lbs]

    def ctl(line: str) -> str:
        """Repeat a command until it succeeds, because a busy cluster may be between two leaders."""
        results = []

        def failure() -> str | None:
            results.append(lab.run("lb-1", [sys.executable, "-m", "gale.cli.ctl", *line.split()], UP_WITHIN_S))
            return f"{line}: {results[-1].stderr}" if results[-1].returncode else None

        until(failure, 30)
        return results[-1].stdout

    def statuses() -> list[Any]:
        return [report.status for report in list(watch.latest.values()) if report.status]

    def status_shows(words: str) -> None:
        until(lambda: None if words in str(statuses()) else f"{words}: {statuses()}", 30, 0.1)

    def served_by(*nodes: str, port: int = 8080, at: list[str] = addresses) -> None:
        def missing() -> str | None:
            for address in at:
                urls = ["--header", "Connection: close", "--max-time", "2", *[f"http://{address}:{port}/"] * 16]
                answers = lab.run("client", ["curl", "-sg", *urls], UP_WITHIN_S).stdout.split()
                if set(answers) != set(nodes) or len(answers) < 16:
                    return f"16 answers of {nodes} at {address}: they come from {answers}"
            return None

        until(missing, 30, 0.2)

    # The lab's service has addresses of both IP versions at first.
    dns.serve({"web.test": [first, second6]})
    by_name = '\n[[node]]\nname = "web"\nhostname = "web.test"\n'
    edit(lab, lambda text: re.sub(r"(?s)\n\[\[node\]\]\n.*?(?=\n\[(?!\[node\]\]))", by_name, text, count=1))
    served_by("node-0")
    served_by("node-1", at=addresses6)
    dns.serve({"web.test": [first, second, first6, second6]})
    served_by("node-0", "node-1", at=addresses + addresses6)

    # Servers with only IPv6 can be listed too. One is checked by ping, and its connections are logged.
    vip6 = addresses6[0].strip("[]")
    ctl(f"service set six --address {vip6} --port 8082 --node [{first6}]:80 --yes")
    ctl("service change six log=true check.ping=true --yes")

    def not_logged() -> str | None:
        served_by("node-0", port=8082, at=addresses6[:1])  # The log begins only when its programs are loaded.
        return None if f'"{first6}"' in (shown := ctl("flows history --service six -o json")) else shown

    until(not_logged, 10, 1)
    ctl("service remove six --yes")

    dns.serve({"web.test": [first, second]})
    status_shows("has no healthy member with an IPv6 address")

    edit(lab, lambda text: re.sub(r"(?m)^virtual_addresses = .*\n", "", text))
    status_shows(f"web-{second}")
    status_shows("an address of web.test")
    served_by("node-0", "node-1")

    with program(lab, "client", KEEPS_CONNECTION, f"{addresses[1]}:8080", "node-0") as ask:
        assert ask() == "node-0"
        dns.serve({"web.test": [second]})
        status_shows("it is no longer in lb.toml or DNS")
        served_by("node-1")
        assert ask() == "node-0"
    explained = f"explain {lab.topology.client.public}:40000 {addresses[1]}:8080"
    until(lambda: None if "an address of web.test" in (shown := ctl(explained)) else shown, 30)

    # The new leader has never had a reply, and takes the addresses from the log.
    dns.stop()
    ctl("cluster transfer")
    status_shows(f"web.test keeps its last addresses ({second}): no DNS server replies")
    served_by("node-1")

    dns.serve({"web.test": [second]})
    ctl("service set api --port 8081 --target-port 80 --node dns+api.test --yes")
    status_shows("api.test has no address: DNS says that there is no such name")
    dns.serve({"web.test": [second], "api.test": [first]})
    served_by("node-0", port=8081)
    exported = tomllib.loads(ctl("config export"))
    assert exported["node"] == [{"name": "web", "hostname": "web.test"}]
    assert exported["service"][-1]["nodes"] == ["dns+api.test"]
