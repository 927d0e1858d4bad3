"""Builds a pair on machines where firewalld runs with its default zone, which closes all of gale's ports."""

import re

import pytest

from e2e.containers import distributions as lab
from e2e.containers.base import ROOT
from e2e.containers.distributions import CHECK, CTL, ctl, steady_clients, token_in
from e2e.containers.doc_commands import blocks

pytestmark = [pytest.mark.release, pytest.mark.timeout(3600)]
REMEDY = re.compile(r"warning: firewalld .*: run (sudo .*)")


def test_closed_ports_are_named_and_a_reload_costs_no_request() -> None:
    (as_in_the_manual,) = blocks(ROOT / "docs/NETWORKS.md")
    with lab.containers("firewalld-0", "firewalld-1") as machines:
        first, second = machines
        for machine in machines:
            machine.run("systemctl start firewalld")
        printed = lab.create_cluster(first)
        (remedy,) = REMEDY.findall(first.run(CHECK))
        assert remedy in printed
        join = f"cluster join 192.168.1.2 --token {token_in(printed)}"
        assert "firewall" in second.run(f"! {CTL} {join}")

        first.run(remedy)
        second.run(as_in_the_manual.text)
        assert "firewalld" not in ctl(second, join)
        assert not REMEDY.search(first.run(CHECK))
        for machine in machines:  # The service needs no `allow` once both firewalls admit everybody.
            assert "may keep clients from port 81/tcp" in first.run(f"! {CTL} service set port-81 --port 81")
            machine.run("firewall-cmd --permanent --add-port=81/tcp && firewall-cmd --reload")
        lab.serve_from(first, first, 81, "--node 192.168.1.2")
        with steady_clients(80), steady_clients(81):
            for command in ("firewall-cmd --reload", "systemctl restart firewalld", "systemctl restart gale-lb"):
                for machine in machines:
                    machine.run(command)
                    lab.await_health(machine)
            for machine in machines:
                ctl(machine, f"address move {lab.ADDRESS} {machine.addresses['eth0']} --timeout 60")
