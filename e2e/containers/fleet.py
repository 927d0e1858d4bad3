"""Boots the machines of the Vagrantfile as containers, together with a machine for the operator.

The operator's machine has this checkout, Ansible, and SSH access to the others. Names are resolved by mDNS.
"""

import re
import shutil
import subprocess
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from e2e.containers.base import inside, make_base
from e2e.containers.clone import make_repository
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

    def play(self, inventory: str, *playbooks: str) -> dict[str, int]:
        """Run these playbooks, by default both, and return the number of changed tasks for each machine."""
        changed = Counter[str]()
        for playbook in playbooks or PLAYBOOKS:
            command = f"{OPERATOR} ansible-playbook -i {inventory} ansible/playbooks/{playbook}"
            output = self.operator.run(command, within_s=PLAYBOOK_TIMEOUT_S)
            summary = re.findall(r"(?m)^(\S+?)(?:\.local)? +: .*changed=(\d+)", output)
            assert summary, output[-4000:]
            changed.update({name: int(count) for name, count in summary})
        return dict(changed)


@contextmanager
def booted(package: Path) -> Iterator[Fleet]:
    """Boot all machines. At first, gale is installed only on the operator's machine."""
    base = make_base("bookworm", "operator")
    machines = {name: Machine(name, number, base) for name, number in NUMBERS.items()}
    operator = Machine("operator", 2, base)
    with network(), operator, ExitStack() as stack:
        _prepare_operator(operator, package)
        key = (operator.root / "root/.ssh/id_ed25519.pub").read_text()
        for machine in machines.values():
            stack.enter_context(machine)
            machine.write("/home/vagrant/.ssh/authorized_keys", key)
            machine.write("/etc/sudoers.d/vagrant", "vagrant ALL=(ALL) NOPASSWD: ALL\n")
        for machine in (operator, *machines.values()):
            machine.write("/etc/avahi/avahi-daemon.conf", AVAHI)
            machine.boot()
        watchers, ended = stack.enter_context(ThreadPoolExecutor(len(machines))), threading.Event()
        stack.callback(ended.set)
        for machine in machines.values():
            watchers.submit(machine.handle_reboots, ended)
        yield Fleet(operator, machines)


def _prepare_operator(operator: Machine, package: Path) -> None:
    """Give the operator's machine this checkout, the installed package, and an SSH key."""
    built = make_repository(operator.root / CHECKOUT[1:]) / "build/deb"
    built.mkdir(parents=True)
    shutil.copy(package, built)
    inside(operator.root, f"apt-get install -y -q --no-install-recommends {CHECKOUT}/build/deb/{package.name}")
    keygen = ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", "/root/.ssh/id_ed25519"]
    subprocess.run(["chroot", operator.root, *keygen], check=True)
