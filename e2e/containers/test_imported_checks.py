"""Runs the checks that gale-ctl import makes of `killall -0` in the sandbox of the real gale-lb.service.

A shell script stands in for the daemon, and records the exit code of the check.
"""

import json
import shlex
import subprocess
import sys
from collections.abc import Iterator, Sequence

import pytest

from e2e.containers.base import ROOT, make_base
from e2e.containers.machines import Machine, network
from gale.importers import machine as importing
from gale.importers.plan import plan
from tests.unit.importing import imported

pytestmark = [pytest.mark.release, pytest.mark.timeout(1800)]
KEEPALIVED = """
vrrp_script proxy {
    script "killall -0 proxy"
}
vrrp_instance entry {
    virtual_ipaddress { 192.0.2.100 }
    track_script { proxy }
}
"""
# The container has no Python, so the host's enters it after importing the module.
UNIT_OF = """import json, os, sys
from gale.cli.subcommands.import_programs import unit_of
os.chroot(sys.argv[1])
print(json.dumps(unit_of(sys.argv[2])))"""


@pytest.fixture
def machine(suite: str) -> Iterator[Machine]:
    with network({}), Machine(f"{suite}-checks", 8, make_base(suite, "fresh"), {}) as machine:
        for unit in (ROOT / "systemd").glob("gale-*.service"):
            machine.write(f"/etc/systemd/system/{unit.name}", unit.read_text())
        machine.write("/etc/systemd/system/gale-lb.service.d/once.conf", "[Service]\nType=oneshot\nRestart=no\n")
        machine.write("/etc/gale/lb.toml", "")
        machine.boot()
        machine.run("useradd --system gale; cp /bin/sleep /usr/local/bin/proxy")
        yield machine


def imported_check(machine: Machine) -> Sequence[str]:
    def unit_of(name: str) -> str | None:
        init = machine._init_pid()
        command = ["nsenter", f"--target={init}", "--pid", sys.executable, "-c", UNIT_OF, f"/proc/{init}/root", name]
        return json.loads(subprocess.run(command, check=True, capture_output=True).stdout)

    result = plan([imported("keepalived", KEEPALIVED)], importing.Machine({}.get, unit_of=unit_of))
    return result.local_check.get("command", ())


def passes(machine: Machine, command: Sequence[str]) -> bool:
    machine.write("/usr/bin/gale-lb", f"#!/bin/sh\n{shlex.join(command)}\necho $? >/var/lib/gale/code\n")
    script = "chmod +x /usr/bin/gale-lb; rm -f /var/lib/gale/code; systemctl start gale-lb; cat /var/lib/gale/code"
    return int(machine.run(script)) == 0


@pytest.mark.parametrize(("unit", "runs_at_import"), [("other-name", True), ("proxy", False)])
def test_the_check_follows_another_users_process(machine: Machine, unit: str, runs_at_import: bool) -> None:
    machine.write(f"/etc/systemd/system/{unit}.service", "[Service]\nType=exec\nExecStart=/usr/local/bin/proxy 1d\n")
    machine.run(f"systemctl {'start' if runs_at_import else 'stop'} {unit}")
    check = imported_check(machine)
    machine.run(f"systemctl start {unit}")
    assert passes(machine, check)
    assert not passes(machine, ["pgrep", "-x", "proxy"]), "the unit shows other processes: the import can keep pgrep"
    machine.run(f"systemctl kill --signal=KILL {unit}; while systemctl is-active --quiet {unit}; do sleep 0.1; done")
    assert not passes(machine, check)


def test_a_service_that_outlives_the_process_is_not_asked(machine: Machine) -> None:
    start = "/bin/sh -c '/usr/local/bin/proxy 1d & sleep 1d'"
    machine.run(f"systemd-run --unit=proxy {start}; until pgrep -x proxy; do sleep 0.1; done")
    assert not imported_check(machine)
