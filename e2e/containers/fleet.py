"""Boots the machines of the Vagrantfile as containers, together with a machine for the operator.

The operator's machine has this checkout, Ansible, and SSH access to the others. Names are resolved by mDNS.
"""

import re
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from e2e.containers.base import ROOT, inside, make_base
from e2e.containers.machines import Machine, network

NUMBERS = {"lb-0": 10, "lb-1": 11, "lb-2": 12, "node-0": 20, "node-1": 21, "node-2": 22}
CHECKOUT = "/root/gale"
OPERATOR = (
    f"cd {CHECKOUT} && export PATH=/opt/operator/bin:$PATH ANSIBLE_NOCOLOR=1 ANSIBLE_PIPELINING=1"
    " PYTHONPATH=/usr/lib/gale/lib/python3.11/site-packages &&"
)
PLAYBOOKS = ("lb.yml", "node.yml")
PLAYBOOK_TIMEOUT_S = 3600.0
AVAHI = "[server]\nuse-ipv6=no\nallow-interfaces=eth1\n[publish]\n"


@dataclass(frozen=True, slots=True)
class Fleet:
    """A Fleet is the running load balancers and nodes, and the operator's machine that manages them."""

    operator: Machine
    machines: dict[str, Machine]

    def type(self, what: str, command: str, within_s: float = PLAYBOOK_TIMEOUT_S) -> str:
        """Run a command on the operator's machine, print how long it took, and return its output."""
        began = time.monotonic()
        output = self.operator.run(f"{OPERATOR} {command}", within_s=within_s)
        sys.stdout.write(f"\n{time.monotonic() - began:4.0f} s  {what}")
        sys.stdout.flush()
        return output

    def play(self, playbook: str, inventory: str, what: str = "") -> dict[str, int]:
        """Run a playbook, and return the number of changed tasks for each machine."""
        output = self.type(what or playbook, f"ansible-playbook -i {inventory} ansible/playbooks/{playbook}")
        changed = {
            name: int(count) for name, count in re.findall(r"^(\S+?)(?:\.local)? +: .*changed=(\d+)", output, re.M)
        }
        assert changed, output[-4000:]
        return changed

    def test(self, inventory: str) -> None:
        """Run the tests of e2e/hosts, and print the end of what they print."""
        pytest = "python -m pytest -v --durations=0 --durations-min=1 e2e/hosts"
        output = self.type("e2e/hosts", f"{pytest} --inventory {inventory}", PLAYBOOK_TIMEOUT_S * 2)
        sys.stdout.write(f"\n{output[-4000:]}")


@contextmanager
def booted(package: Path) -> Iterator[Fleet]:
    """Boot all machines. At first, gale is installed only on the operator's machine."""
    base = make_base("bookworm", "operator")
    machines = {name: Machine(name, number, base) for name, number in NUMBERS.items()}
    operator = Machine("operator", 2, base)
    ended = threading.Event()
    watchers = []
    with network():
        try:
            _prepare_operator(operator, package)
            key = (operator.root / "root/.ssh/id_ed25519.pub").read_text()
            for machine in machines.values():
                machine.make()
                machine.write("/home/vagrant/.ssh/authorized_keys", key)
                machine.write("/etc/sudoers.d/vagrant", "vagrant ALL=(ALL) NOPASSWD: ALL\n")
            for machine in (operator, *machines.values()):
                machine.write("/etc/avahi/avahi-daemon.conf", AVAHI)
                machine.boot()
            for machine in machines.values():
                watchers.append(threading.Thread(target=machine.handle_reboots, args=(ended,)))
                watchers[-1].start()
            yield Fleet(operator, machines)
        finally:
            ended.set()
            for watcher in watchers:
                watcher.join()
            for machine in (operator, *machines.values()):
                machine.destroy()


def _prepare_operator(operator: Machine, package: Path) -> None:
    """Create the operator's machine with this checkout, the installed package, and an SSH key."""
    operator.make()
    built = operator.root / f"{CHECKOUT[1:]}/build/deb"
    built.mkdir(parents=True)
    shutil.copy(package, built)
    files = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, check=True, capture_output=True).stdout
    copy = ["xargs", "-0", "cp", "--archive", "--parents", f"--target-directory={operator.root}{CHECKOUT}"]
    subprocess.run(copy, input=files, cwd=ROOT, check=True)
    inside(operator.root, f"apt-get install -y -q --no-install-recommends {CHECKOUT}/build/deb/{package.name}")
    keygen = ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", "/root/.ssh/id_ed25519"]
    subprocess.run(["chroot", operator.root, *keygen], check=True)
