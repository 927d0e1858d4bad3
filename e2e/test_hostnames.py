"""Tests servers by host name with three load balancers, real traffic and a real DNS server."""

import asyncio
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from gale.core.dns.tracking import Reply
from gale.net import resolver
from gale_lab import netns
from gale_lab.cluster import Lab
from tests.support.connections import await_served_by, connect_to_node, node_of
from tests.support.ctl import Ctl
from tests.support.dns_server import DnsServer, needs_dnsmasq
from tests.support.labs import LISTED
from tests.support.listed_nodes import edit
from tests.support.startup import start
from tests.support.waiting import until

OPTIONS = LISTED
BOTH = (4, 6)
pytestmark = [pytest.mark.release, needs_dnsmasq]


@pytest.fixture
def dns(lab: Lab, tmp_path: Path) -> Iterator[DnsServer]:
    """Yield a DNS server on node-0, which is not running yet."""
    server = DnsServer(tmp_path, lab.topology.instance("node-0"), "--cname=alias.test,both.test,7", ttl_s=2)
    yield server
    server.stop()


def restart_with(lab: Lab, dns: DnsServer) -> None:
    """Let the load balancers use this DNS server, and each serve at its own addresses, so that all can be asked."""
    own = [lb.address("public", version) for lb in lab.topology.lbs for version in BOTH]
    key = f"[public_interface]\nvirtual_addresses = {own}\n"
    edit(lab, lambda text: re.sub(r"\[\[floating_address\]\]\n(.+\n)+", "", text).replace("[public_interface]\n", key))
    with dns.used_by_new_processes():
        for lb in lab.topology.lbs:
            lab.stop(lb.name)
            start(lab, lb.name)


def test_lookups_use_the_hosts_file_and_then_dns(lab: Lab, dns: DnsServer) -> None:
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


@pytest.mark.discards
@pytest.mark.timeout(900)
def test_clients_follow_dns_through_its_failure_and_a_new_leader(lab: Lab, dns: DnsServer) -> None:
    restart_with(lab, dns)
    ctl = Ctl.of(lab, "lb-1")
    first, second = (str(node.private) for node in lab.topology.node_instances[:2])
    first6, second6 = (str(node.address("private", 6)) for node in lab.topology.node_instances[:2])
    addresses = [str(lb.public) for lb in lab.topology.lbs]
    addresses6 = [str(lb.address("public", 6)) for lb in lab.topology.lbs]

    def status_shows(words: str) -> None:
        until(lambda: None if words in (shown := str(ctl.json("status", code=None))) else f"{words}: {shown}", 30, 0.2)

    def served_by(*nodes: str, port: int = 8080, at: list[str] = addresses) -> None:
        for address in at:
            await_served_by(lab, (address, port), *nodes)

    # The lab's service has addresses of both IP versions at first.
    dns.serve({"web.test": [first, second6]})
    by_name = '\n[[node]]\nname = "web"\nhostname = "web.test"\n'
    edit(lab, lambda text: re.sub(r"(?s)\n\[\[node\]\]\n.*?(?=\n\[(?!\[node\]\]))", by_name, text, count=1))
    served_by("node-0")
    served_by("node-1", at=addresses6)
    dns.serve({"web.test": [first, second, first6, second6]})
    served_by("node-0", "node-1", at=addresses + addresses6)

    # Servers with only IPv6 can be listed too. One is checked by ping, and its connections are logged.
    vip6 = addresses6[0]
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

    with connect_to_node(lab, (addresses[1], 8080), "node-0") as kept:
        assert node_of(kept) == "node-0"
        dns.serve({"web.test": [second]})
        status_shows("it is no longer in lb.toml or DNS")
        served_by("node-1")
        assert node_of(kept) == "node-0"
    explained = f"explain --timeout 100 {lab.topology.client.public}:40000 {addresses[1]}:8080"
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
