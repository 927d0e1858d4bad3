"""Types the switches of PAIR.md and MIGRATING.md on booted machines, forth and back.

A client makes 20 requests a second meanwhile. No request may fail or reach the backup, and no open connection may break
before the guide says so.
"""

import re
import time
from contextlib import contextmanager, suppress

import pytest

from e2e.containers.base import inside, make_base
from e2e.containers.machines import NAMESPACE, OPERATOR, alike_machines, run_in_network
from e2e.containers.procedures import Procedure
from e2e.containers.tutorial_cluster import ADDRESS, install_package
from gale_lab.clients.feed import TrafficFeed
from gale_lab.clients.traffic import TrafficPlan
from tests.support.clients import FlowFeed, wait_for_round
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = [pytest.mark.release, pytest.mark.timeout(3600)]
# The master has the higher address, so gale would not choose it by itself.
NUMBERS = {"standby": 2, "master": 3, "web-1": 21, "web-2": 22}
FLOWS = 10
REPLACING, BACK_TO_KEEPALIVED, PAIR, BACK_TO_HAPROXY, ONE_MACHINE = (
    Procedure.named(title, ["PAIR.md", "MIGRATING.md"])
    for title in (
        "Replacing keepalived in front of a local program",
        "Going back to keepalived",
        "Moving a live HAProxy pair to gale",
        "Going back to HAProxy",
        "One machine",
    )
)
HAPROXY = """\
global
    maxconn 200
defaults
    mode tcp
    timeout connect 2s
    timeout client 1m
    timeout server 1m
listen web
    bind :80
    server web-1 192.168.1.21:80 check inter 6s rise 5
    server web-2 192.168.1.22:80 check backup
"""
NGINX = "server { listen 80; keepalive_requests 9999999; location / { proxy_pass http://192.168.1.21; } }\n"
KEEPALIVED = """\
vrrp_instance entry {{
    interface eth0
    virtual_router_id 51
    priority {priority}
    {option}
    virtual_ipaddress {{
        {address}/24
    }}
}}
"""


class Site:
    def __init__(self, machines, log):
        self.master, self.standby, self.log = machines["master"], machines["standby"], log
        self.both = self.standby, self.master
        self.address = ADDRESS

    def type(self, machine, text):
        printed = machine.type(text, OPERATOR)
        print(f"{time.monotonic():.1f} {machine.name}$ {text.strip()}\n{printed}")  # noqa: T201  shown after a failure
        return printed

    def await_output(self, command, pattern):
        """Repeat a command on the master until its output matches."""
        self.master.await_output(command, pattern)
        self.type(self.master, f"{command} || true")

    def start_keepalived(self, proxy, option=""):
        for machine, priority in ((self.master, 150), (self.standby, 100)):
            text = KEEPALIVED.format(priority=priority, option=option, address=ADDRESS)
            machine.write("/etc/keepalived/keepalived.conf", text)
            machine.run(f"systemctl enable --now {proxy} keepalived")
        self.await_output("ip -brief address", ADDRESS)

    def create_cluster(self, init):
        printed = self.type(self.master, init)
        self.type(self.standby, re.search("sudo gale-ctl cluster join .*", printed)[0])

    def stop_keepalived(self, page):
        self.await_output(page.quotes("sudo gale-ctl status"), "with 1 problem.*keepalived may still be running")
        for machine in self.both:
            self.type(machine, page.quotes("sudo systemctl disable --now keepalived"))
        self.await_output("sudo gale-ctl status", "with no problems")

    def return_to_keepalived(self):
        start = BACK_TO_KEEPALIVED.quotes("sudo systemctl enable --now keepalived")
        self.type(self.master, start)
        self.await_output(BACK_TO_KEEPALIVED.quotes("sudo gale-ctl status"), "keepalived may still be running")
        for machine in self.both:
            self.type(machine, BACK_TO_KEEPALIVED.quotes("sudo gale-ctl cluster reset"))
        self.type(self.standby, start)

    def take_the_port(self, page, block):
        self.await_output(page.quotes("sudo gale-ctl service show web"), "bypass.*web-1 +healthy.*web-2 +backup")
        with self.connections(through_proxy=True):
            self.type(self.master, block)
            self.await_output("sudo gale-ctl status", "^Serving 1 of 1(?!.*bypass)")

    def return_the_port(self, page, block):
        with self.connections(through_proxy=False):
            self.type(self.master, block)
            self.await_output("sudo gale-ctl status", "^Serving 1 of 1.*has bypass = true, so another program")
        self.await_output(page.quotes("sudo gale-ctl flows list"), "^(?!.*(established|rror))")

    @contextmanager
    def connections(self, through_proxy):
        """Open connections through the master's proxy or through gale, and require that they survive the block."""
        count = "ss --no-header --tcp state established sport 80 | wc -l"
        before = int(self.master.run(count))
        with FlowFeed(NAMESPACE, [f"--at={self.address}:80", f"--flows={FLOWS}"], self.log) as kept:
            wait_for_round(kept, 0, STARTS_WITHIN_S)
            assert (int(self.master.run(count)) - before > FLOWS / 2) == through_proxy
            yield
            wait_for_round(kept, time.monotonic() + 2, STARTS_WITHIN_S)
        assert (kept.broken, kept.last.alive) == ([], FLOWS)

    @contextmanager
    def requests(self, title):
        """Make new requests during the block, and until the client has asked for the address's MAC again."""
        plan = TrafficPlan((f"{self.address}:80",), concurrency=40, rate=20, interval_s=0.5, duration_s=3600)
        with TrafficFeed(NAMESPACE, plan, self.log) as feed:
            until(lambda: None if feed.between(0).ok else "no answer", STARTS_WITHIN_S)
            yield
            time.sleep(5)
            run_in_network("ip neighbour flush all")
            time.sleep(5)
        counts = feed.between(0)
        print(f"{title}: {counts.failed} requests failed, and {counts.ok} were answered")  # noqa: T201
        assert not counts.failed, counts.listed
        assert set(counts.nodes) == {"web-1"}


@pytest.fixture
def site(suite, package, tmp_path):
    def install(first):
        inside(first.root, "apt-get install --yes --no-install-recommends haproxy keepalived nginx")
        inside(first.root, "systemctl disable haproxy keepalived nginx")
        first.write("/etc/systemd/system-preset/00-test.preset", "disable *\n")  # A first boot would enable them.
        first.write("/etc/haproxy/haproxy.cfg", HAPROXY)
        first.write("/etc/nginx/sites-available/default", NGINX)
        install_package(first, package)

    with alike_machines(make_base(suite), install, NUMBERS) as machines:
        for name in ("web-1", "web-2"):
            machines[name].run("systemctl start web; until curl --silent localhost; do sleep 0.2; done")
        site = Site(machines, tmp_path / "clients.log")
        yield site
        for machine in site.both:
            with suppress(RuntimeError):
                journal = machine.run("journalctl --no-pager --output=short-monotonic -u 'gale-*' -u keepalived")
                (tmp_path / f"{machine.name}.log").write_text(journal)
                assert "Traceback" not in journal


@pytest.mark.parametrize("option", ["", "use_vmac"])
def test_replacing_keepalived_in_front_of_nginx(site, option):
    site.start_keepalived("nginx", option)
    with site.connections(through_proxy=True):
        with site.requests("from keepalived"):
            site.create_cluster(REPLACING.blocks[0])
            for machine in site.both:
                site.type(machine, REPLACING.blocks[1])
            site.stop_keepalived(REPLACING)
        with site.requests("back to keepalived"):
            site.return_to_keepalived()


def test_replacing_haproxy_on_one_machine(site):
    site.address = site.master.addresses["eth0"]
    site.master.run("systemctl enable --now haproxy")
    with site.requests("from HAProxy"):
        with site.connections(through_proxy=True):
            site.type(site.master, "gale-ctl import /etc/haproxy/haproxy.cfg > lb.toml")
            site.type(site.master, ONE_MACHINE.blocks[0])
            site.take_the_port(ONE_MACHINE, ONE_MACHINE.blocks[1])
        site.type(site.master, ONE_MACHINE.quotes("sudo systemctl disable --now haproxy"))
    with site.requests("back to HAProxy"):
        site.return_the_port(ONE_MACHINE, ONE_MACHINE.blocks[2])
        site.type(site.master, ONE_MACHINE.quotes("sudo systemctl disable --now gale-lb && sudo gale-lb --detach"))


def test_replacing_a_pair_with_haproxy_and_keepalived(site):
    convert, init, append, switch = PAIR.blocks
    site.start_keepalived("haproxy")
    with site.requests("from the pair"):
        with site.connections(through_proxy=True):
            site.type(site.master, convert)
            site.create_cluster(init)
            site.type(site.master, append)
            site.take_the_port(PAIR, switch)
            with site.connections(through_proxy=False):
                site.stop_keepalived(PAIR)
        for machine in site.both:
            site.type(machine, PAIR.quotes("sudo systemctl disable --now haproxy"))
    with site.requests("back to the pair"):
        for machine in site.both:
            site.type(machine, BACK_TO_HAPROXY.quotes("sudo systemctl enable --now haproxy"))
        site.return_the_port(BACK_TO_HAPROXY, BACK_TO_HAPROXY.blocks[0])
        with site.connections(through_proxy=True):
            site.return_to_keepalived()
