"""Tests what systemd makes of the units' priority and order. Small scripts stand in for the daemons."""

import os
from collections.abc import Iterator

import pytest

from e2e.containers.base import ROOT, SUITES, make_base
from e2e.containers.machines import Machine, network

pytestmark = [pytest.mark.release, pytest.mark.timeout(1800), pytest.mark.parametrize("suite", SUITES, indirect=True)]
DAEMON = r"""#!/usr/bin/perl
use Socket;
sub notify {
    socket(my $socket, AF_UNIX, SOCK_DGRAM, 0);
    send($socket, shift, 0, pack_sockaddr_un($ENV{NOTIFY_SOCKET}));
}
sub record { open(my $file, ">>", "$ENV{STATE_DIRECTORY}/events"); print $file "@_\n"; }
$SIG{TERM} = sub { notify("STOPPING=1"); record("draining"); sleep 2; record("drained"); exit; };
my $priority = getpriority(0, 0);
setpriority(0, 0, 0);
record("started", $priority, getpriority(0, 0));
while (1) { notify("READY=1\nWATCHDOG=1"); sleep 1; }
"""
SERVER = """\
[Unit]
{order}
[Service]
ExecStart=sleep infinity
ExecStop=/bin/sh -c 'echo server stopped >>/var/lib/gale-node/events'
[Install]
WantedBy=multi-user.target
"""


@pytest.fixture
def machine(suite: str) -> Iterator[Machine]:
    with network({}), Machine(f"{suite}-units", 8, make_base(suite, "fresh"), {}) as machine:
        for unit in (ROOT / "systemd").glob("gale-*.service"):
            machine.write(f"/etc/systemd/system/{unit.name}", unit.read_text())
        for role in ("lb", "node"):
            machine.write(f"/etc/gale/{role}.toml", "")
            machine.write(f"/usr/bin/gale-{role}", DAEMON)
            (machine.root / f"usr/bin/gale-{role}").chmod(0o755)
        machine.boot()
        machine.run("useradd --system gale")
        yield machine


def test_gale_lb_has_a_raised_priority_that_it_may_lower(machine: Machine) -> None:
    assert machine.run("systemctl start gale-lb; cat /var/lib/gale/events") == "started -10 0\n"


def test_gale_lb_is_weighed_against_whole_slices(machine: Machine) -> None:
    """The kernel compares CPU weights only among control groups that have the same parent."""
    machine.run("systemctl start gale-lb user.slice")
    groups = machine.run("systemctl show --value --property=ControlGroup gale-lb system.slice user.slice").split()
    assert len(groups) == 3
    assert len({os.path.dirname(group) for group in groups}) == 1, groups


@pytest.mark.parametrize(("unit", "folder"), [("gale-lb", "/var/lib/gale"), ("gale-node", "/var/lib/gale-node")])
def test_a_start_takes_over_the_files_of_root_but_follows_no_link(machine: Machine, unit: str, folder: str) -> None:
    machine.run(f"systemctl start {unit}; touch {folder}/copied; ln -s /etc /etc/passwd {folder}")
    machine.run(f"systemctl restart {unit}")
    assert machine.run(f"stat -c %U {folder}/copied /etc /etc/passwd").split() == ["gale", "root", "root"]


@pytest.mark.parametrize("order", ["", "After=gale-node.service"])
def test_a_shutdown_drains_the_node_before_its_server_stops(machine: Machine, order: str) -> None:
    machine.write("/etc/systemd/system/server.service", SERVER.format(order=order))
    machine.run("systemctl enable --quiet server gale-node")
    machine.off()
    machine.boot()
    machine.run("systemctl restart gale-node-shutdown")  # Outside a shutdown, that leaves the agent alone.
    machine.off()
    events = (machine.root / "var/lib/gale-node/events").read_text().splitlines()
    inherited = os.nice(0)  # A container starts with the priority of the test.
    assert events == [f"started {inherited} {inherited}", "draining", "drained", "server stopped"]
