"""Follows the advice of gale-ctl import on a booted machine: for a script that writes a file, and for loopback."""

import re
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from e2e.containers.base import ROOT, make_base
from e2e.containers.doc_commands import documented
from e2e.containers.machines import Machine, alike_machines
from e2e.containers.web_servers import asked

pytestmark = [pytest.mark.release, pytest.mark.timeout(5400)]
SERVICES = ROOT / "docs/SERVICES.md"
KEEPALIVED = """
vrrp_instance entry {
    interface eth0
    virtual_ipaddress { 192.168.1.50/24 }
    notify /usr/local/bin/notify
}
"""
NOTIFY = """#!/bin/sh
echo $3 >>/var/lib/gale/calls
echo Sesame >&2
NAME=$2
echo $3 >>/var/log/transitions
echo $3 >/var/run/keepalived.$NAME.state
"""
START = "systemctl enable --now gale-lb || { journalctl -u gale-lb; false; }"
ERRORS = "/var/lib/gale/gained-192.168.1.50.stderr"
SHOWN = """set -e
gale-ctl support-bundle --file /root/bundle.tar.gz; tar -xOf /root/bundle.tar.gz
gale-ctl events; gale-ctl config export; journalctl; curl -fsS 127.0.0.1:5556/metrics; curl -sS 127.0.0.1:5556/readyz
"""


@pytest.fixture
def machines(suite: str, package: Path) -> Iterator[dict[str, Machine]]:
    def install(machine: Machine) -> None:
        machine.boot()
        machine.install(package)

    with alike_machines(make_base(suite), install, {"lb-0": 2, "node-0": 21}) as made:
        yield made


def test_a_notify_script_fails_once_and_works_after_the_printed_commands(machines: dict[str, Machine]) -> None:
    lb = machines["lb-0"]
    lb.write("/root/keepalived.conf", KEEPALIVED)
    lb.write("/usr/local/bin/notify", NOTIFY)
    notes = lb.run("chmod 755 /usr/local/bin/notify; gale-ctl import /root/keepalived.conf >/etc/gale/lb.toml")
    lb.run(START)
    lb.await_output("gale-ctl status", ERRORS)
    assert re.fullmatch(
        "Sesame\n.*Read-only file system\n.*cannot create /var/run/keepalived.*\n", lb.run(f"cat {ERRORS}")
    )
    assert "Permission denied" in lb.run(f"runuser -u nobody -g gale cat {ERRORS}", check=False)
    time.sleep(5)  # A command with retries runs three times meanwhile.
    assert "Sesame" not in lb.run(SHOWN)
    assert lb.run("cat /var/lib/gale/calls").count("MASTER") == 1
    assert ERRORS in lb.run("gale-ctl status", check=False)

    commands = re.search(r"to let the scripts write.*\n((  .*\n)+)", notes)[1]
    lb.run(f"set -e\n{commands}systemctl restart gale-lb")
    state = "runuser -u nobody cat /var/run/keepalived.entry.state"
    lb.await_output(state, "MASTER")
    assert "MASTER" in lb.run("cat /var/log/transitions")
    assert "the command for" not in lb.run("gale-ctl status", check=False)
    lb.off()
    lb.boot()
    lb.await_output(state, "MASTER")


def test_the_recipe_for_listening_on_loopback(machines: dict[str, Machine]) -> None:
    lb, node = machines.values()
    node.write("/srv/index.html", "the database")
    node.run("systemd-run python3 -m http.server --directory /srv 5432")
    service = re.search(r"### Listening on loopback.*?```toml\n(.*?)```", SERVICES.read_text(), re.DOTALL)[1]
    lb.write("/etc/gale/lb.toml", f'[public_interface]\nnet_interface_public = "eth0"\nclients_port = false\n{service}')
    lb.run(START)
    lb.run("set -e\n" + documented(SERVICES, "the load balancer"))
    lb.await_output("curl -sS -m 2 127.0.0.1:5432", "the database")
    assert asked("curl 192.168.1.2:5432").returncode == 28, "another machine must get no answer"
    lb.off()
    lb.boot()
    lb.await_output("curl -sS -m 2 127.0.0.1:5432", "the database")
