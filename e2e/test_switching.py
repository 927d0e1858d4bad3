"""Starts gale beside a running HAProxy and keepalived, in the ways that docs/MIGRATING.md does not recommend.

e2e/containers/test_migrating_guide.py types the recommended ones.
"""

import time
from contextlib import ExitStack, contextmanager

import pytest

from e2e.comparison.hosts import Host
from e2e.comparison.programs import HAProxy, Keepalived
from gale_lab.clients.feed import TrafficFeed
from gale_lab.clients.traffic import TrafficPlan
from tests.support import haproxy
from tests.support.commands import run
from tests.support.connections import await_served_by, connect, node_of
from tests.support.labs import BARE
from tests.support.machines import empty_machines
from tests.support.waiting import STARTS_WITHIN_S, until

OPTIONS = BARE
pytestmark = [haproxy.NEEDS_HAPROXY, pytest.mark.release, pytest.mark.discards, pytest.mark.timeout(600)]
HEAD = '[public_interface]\nnet_interface_public = "private"\nclients_port = false\n'
ADDRESS6 = "fd00:77::50"


def node(lab, number):
    return lab.topology.node_instances[number].private


def service(lab, keys=""):
    """Return a service with node-1. HAProxy uses node-0, so each answer shows who has forwarded it."""
    return f'[[service]]\nname = "web"\nport = 80\nnodes = ["{node(lab, 1)}"]\n{keys}\n'


@pytest.fixture
def machines(lab, tmp_path):
    timeouts = "timeout connect 2s\ntimeout client 10m\ntimeout server 10m"
    config = f"global\nmaxconn 99\nlisten web\nbind :::80 v4v6\n{timeouts}\nserver only {node(lab, 0)}:80\n"
    with empty_machines(lab, tmp_path) as made:
        for machine in made[:2]:
            HAProxy(Host(lab, machine.name)).start(config)
            await_served_by(lab, (machine.ip, 80), "node-0")
        yield made[:2]


@contextmanager
def no_request_fails(lab, address):
    plan = TrafficPlan((f"{address}:80",), concurrency=40, rate=20, interval_s=0.5, duration_s=600)
    with TrafficFeed(lab.topology.usual_client.namespace, plan, lab.store.log("requests")) as feed:
        until(lambda: None if feed.between(0).ok else "an answer", STARTS_WITHIN_S)
        yield
    assert not feed.between(0).failed, feed.between(0).listed


def await_status(machine, text):
    until(lambda: None if text in (found := machine.ctl("status", code=None)) else found, STARTS_WITHIN_S, 0.5)


def rewrite(machine, text):
    machine.config.write_text(text)
    machine.reload()


@pytest.mark.parametrize("hook", ["xdp", "tc"])
def test_haproxy_keeps_its_port_while_gales_check_is_wrong(lab, machines, hook):
    machine, head = machines[0], f'{HEAD}hook = "{hook}"\n'
    at = machine.ip, 80

    def all_reach(name):
        for client in ("client", machine.name):
            await_served_by(lab, at, name, client=client)
            kept[stack.enter_context(connect(lab, client, at))] = name
        assert {connection: node_of(connection) for connection in kept} == kept

    with no_request_fails(lab, machine.ip), ExitStack() as stack:
        kept = {}
        for starts in (1, 2):
            machine.boot(head + service(lab, "check = { tcp = 9 }"))
            until(lambda n=starts: None if machine.log.read_text().count("event=forwarding ") == n else "a start", 60)
            await_status(machine, "leaves its port to another program")
            time.sleep(6)  # This is longer than `checks_timeout`.
            all_reach("node-0")
            if starts == 1:
                machine.stop()
        rewrite(machine, head + service(lab))
        all_reach("node-1")
        await_status(machine, "with no problems")
        rewrite(machine, head + service(lab, "bypass = true"))
        all_reach("node-0")


def test_a_running_pair_adopts_keepaliveds_addresses_and_follows_them(lab, machines):
    standby, master = machines
    address, daemons = f"{master.ip.rpartition('.')[0]}.250", {}
    keepalived = (
        f"vrrp_instance entry {{\ninterface private\nvirtual_router_id 7\n@{master.name} priority 150\n"
        f"virtual_ipaddress {{\n{address}/24\n}}\nvirtual_ipaddress_excluded {{\n{ADDRESS6}/64\n}}\n}}\n"
    )
    for number, name in enumerate((master.name, standby.name, "node-0"), 1):
        run(lab, name, "sysctl net.ipv6.conf.all.disable_ipv6=0")
        run(lab, name, f"ip address add fd00:77::{number}/64 dev private nodad")
    for name in (master.name, standby.name):
        daemons[name] = Keepalived(Host(lab, name))
        daemons[name].start(keepalived)
        await_served_by(lab, (address, 80), "node-0")
    config = f"{HEAD}[load_balancer_quorum]\naddresses = {[standby.ip, master.ip]}\n"
    config += service(lab, f'addresses = ["{address}"]')

    def await_holder(machine):
        def missing():
            found = machine.json("address list")
            return None if found and found[0]["holder"].startswith(machine.ip) and found[0]["lease_ms"] else f"{found}"

        until(missing, STARTS_WITHIN_S, 0.5)

    with no_request_fails(lab, address), ExitStack() as stack:
        kept = [stack.enter_context(connect(lab, "node-0", (ip, 80))) for ip in (address, ADDRESS6)]
        for machine in machines:
            machine.boot(config)
        await_served_by(lab, (address, 80), "node-1")
        kept.append(stack.enter_context(connect(lab, "client", (address, 80))))
        rewrite(standby, f'{config}[[floating_address]]\npublic = {[address, ADDRESS6]}\nsource = ["{address}"]\n')
        await_holder(master)
        await_status(standby, "keepalived may still be running")
        assert "keepalived" in master.ctl.run(f"address move {address} {standby.ip}", code=1).stderr
        assert list(map(node_of, kept)) == ["node-0", "node-0", "node-1"]

        floating = stack.enter_context(connect(lab, "client", (address, 80)))
        for machine in (master, standby):  # This is the wrong order, so keepalived fails over once more.
            daemons[machine.name].stop()
            await_holder(standby)
            assert node_of(floating) == "node-1"
        await_status(standby, "with no problems")
        await_served_by(lab, (ADDRESS6, 80), "node-0", client="node-0")
