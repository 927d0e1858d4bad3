"""Controls the real machines of an Ansible inventory over SSH, and sends requests to them as a client would."""

import json
import shlex
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

SSH = ["ssh", "-o", "BatchMode=yes", "-o", "ConnectTimeout=5", "-o", "StrictHostKeyChecking=accept-new"]
CTL = (
    "sudo gale-ctl {words} --output=json --server=127.0.0.1:5555 --ca=/etc/gale/tls/ca.crt"
    " --cert=/etc/gale/tls/machine.crt --key=/etc/gale/tls/machine.key"
)
COMMAND_WITHIN_S = 60.0
CLIENTS_PORT = 8080


@dataclass(frozen=True, slots=True)
class Host:
    """A Host is one machine of the inventory."""

    name: str
    user: str

    @property
    def short(self) -> str:
        return self.name.partition(".")[0]

    def run(self, command: str, *, check: bool = True, within_s: float = COMMAND_WITHIN_S) -> str:
        """Run a shell command on the host, and return its output. With `check`, a failure raises AssertionError."""
        ssh = [*SSH, f"{self.user}@{self.name}", command]
        result = subprocess.run(
            ssh, check=False, capture_output=True, text=True, timeout=within_s, stdin=subprocess.DEVNULL
        )
        assert not check or result.returncode == 0, f"{self.name}: {command}: {result.stdout}{result.stderr}"
        return result.stdout

    def run_detached(self, script: str) -> None:
        """Start a script as root, so that it keeps running even if the SSH connection breaks."""
        self.run(f"sudo systemd-run --quiet --collect /bin/sh -c {shlex.quote(script)}")

    def status(self) -> dict[str, Any] | None:
        """Return the cluster's status as this load balancer sees it, or None if it does not reply."""
        output = self.run(CTL.format(words="cluster status"), check=False)
        return json.loads(output) if output.startswith("{") else None

    def answer(self) -> str:
        """Send a request through this load balancer, and return the name of the node that responds, or ""."""
        command = ["curl", "--silent", "--max-time", "2", f"http://{self.name}:{CLIENTS_PORT}/"]
        return subprocess.run(command, check=False, capture_output=True, text=True).stdout.strip()


@dataclass(frozen=True, slots=True)
class Inventory:
    """An Inventory is the load balancers and the nodes of one cluster."""

    file: Path
    load_balancers: tuple[Host, ...]
    nodes: tuple[Host, ...]

    @classmethod
    def read(cls, file: Path) -> "Inventory":
        listed = subprocess.run(["ansible-inventory", "-i", file, "--list"], check=True, capture_output=True, text=True)
        groups = json.loads(listed.stdout)
        known = groups["_meta"]["hostvars"]

        def members(group: str) -> tuple[Host, ...]:
            return tuple(Host(name, known[name]["ansible_user"]) for name in groups[group]["hosts"])

        return cls(file, members("load_balancers"), members("nodes"))

    @property
    def units(self) -> dict[Host, str]:
        """Map each host to the systemd unit that it runs."""
        return dict.fromkeys(self.load_balancers, "gale-lb") | dict.fromkeys(self.nodes, "gale-node")

    def missing(self) -> str | None:
        """Return None if every load balancer sees a healthy cluster, and otherwise the first problem."""
        for host in self.load_balancers:
            status = host.status()
            if status is None:
                return f"{host.name} does not answer"
            roles = sorted(entry["role"] for entry in status["load_balancers"])
            if roles != ["follower"] * (len(self.load_balancers) - 1) + ["leader"]:
                return f"{host.name} sees {roles}"
            phases = {entry["id"]: entry["phase"] for entry in status["nodes"]}
            if any(phases.get(node.short) != "routing" for node in self.nodes):
                return f"{host.name} sees {phases}"
        return None
