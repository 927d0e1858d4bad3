"""Runs load balancers and nodes in a WireGuard network that gale manages. The nodes can be behind a NAT."""

import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from subprocess import CompletedProcess

from gale.linux.netlink.tunnel import TunnelInterface
from gale_lab import netns, network, pins, processes
from gale_lab.clients.feed import python
from gale_lab.processes import Process
from gale_lab.topology import Instance, NetworkLayout, Topology, endpoint
from tests.support import clients, download, evidence, forks
from tests.support.ctl import PROGRAM, Ctl, ForkedCtl
from tests.support.waiting import STARTS_WITHIN_S, until, until_found

PORT = 8080
INTERFACE = "gale0"
SERVER = {"GALE_SERVER": "127.0.0.1:5555"}
RUNS_WITHIN_S = 60.0
LB_TOML = """\
[private_interface]
net_interface_private = "gale0"

[private_interface.wireguard]
network = "10.99.0.0/24"

[public_interface]
net_interface_public = "public"
hook = "xdp"
virtual_addresses = [{served}]

[node_health]
checks_timeout = "{timeout}"

[load_balancer_quorum]
addresses = [
{members}
]

[forwarding]
target_port = 80

[state]
directory = "{state}"

[api]
socket = "{state}.sock"
"""
NAT = """
add table ip nat
add chain ip nat out { type nat hook postrouting priority 100; }
add rule ip nat out oifname private masquerade
"""


class WireguardLab:
    """A WireguardLab is a cluster whose private network is created by gale itself.

    `directory` holds the configurations, keys, state and logs. `nat` puts the nodes behind a NAT.
    """

    def __init__(
        self,
        prefix: str,
        directory: Path,
        *,
        load_balancers: int = 3,
        nodes: int = 2,
        nat: bool = True,
        checks_timeout: str = "2s" if forks.wanted() else "1s",
    ) -> None:
        self.topology = Topology(prefix, load_balancers, nodes, NetworkLayout(ipv6=True, subnets=True))
        self._nat, self._checks_timeout = nat, checks_timeout
        self.directory = directory
        self._processes: dict[str, list[Process]] = {}

    def up(self) -> None:
        if forks.wanted():
            forks.import_all()
        evidence.watch(self.directory)
        network.build(self.topology)
        if self._nat:
            router = self.topology.instance("router").namespace
            processes.run_command(processes.namespace_command(router, ["nft", "-f", "-"]), NAT)
        lbs = self.topology.lbs
        keys = [self.key(lb.name) for lb in lbs]
        members = [(f"{lb.private}:51820", key) for lb, key in zip(lbs, keys, strict=True)]
        for lb in lbs:
            self._config(lb.name).write_text(self.configuration(members, self.directory / lb.name))
            self.start(lb.name)
        for node in self.topology.node_instances:
            self._spawn(node, "gale_lab.clients.server", "--name", node.name, "--port", "80", "--ipv6")
            self.invite(node.name)
            self.start(node.name)
        self.wait_routing()

    def configuration(self, members: Sequence[tuple[str, str]], state: Path) -> str:
        """Return an lb.toml. `members` has each load balancer's endpoint and public key, and `state` is a folder."""
        entries = "\n".join(
            f'    {{ ip = "10.99.0.{number}", endpoint = "{endpoint}", key = "{key}" }},'
            for number, (endpoint, key) in enumerate(members, 1)
        )
        served = ", ".join(f'"{address}"' for lb in self.topology.lbs for _, address in lb.serves)
        return LB_TOML.format(members=entries, served=served, state=state, timeout=self._checks_timeout)

    def down(self) -> None:
        namespaces = list(self.topology.namespaces)
        processes.kill(processes.in_namespaces(namespaces))
        evidence.unwatch(self.directory)
        pins.remove(namespaces)
        network.remove(namespaces)

    def invite(self, node: str) -> None:
        """Invite a node and write its configuration, as an operator would. Retry until the cluster has a quorum."""
        invite = partial(self.ctl("lb-0").run, "node invite", node, code=None)
        invitation = until_found(lambda: invite().stdout, "an invitation", STARTS_WITHIN_S, pause_s=0.2)
        self._config(node).write_text(f'{invitation}key_file = "{self.directory / node}.key"\n')

    def key(self, lb: str) -> str:
        """Return a load balancer's public key, and create the key first if there is none."""
        return self.ctl(lb).run("wireguard key --file", self.directory / lb / "wireguard.key").stdout.strip()

    def start(self, name: str) -> None:
        instance = self.topology.instance(name)
        self._spawn(instance, f"gale.cli.{name.partition('-')[0]}", "--config", str(self._config(name)))

    def stop(self, name: str) -> None:
        """Stop the program that was started last on a machine, gracefully."""
        processes.end([self._processes[name].pop()], RUNS_WITHIN_S)

    def kill(self, name: str) -> None:
        """Kill the program that was started last on a machine."""
        processes.kill([self._processes[name].pop()])

    def config(self, name: str) -> str:
        return self._config(name).read_text()

    def edit(self, name: str, old: str, new: str) -> None:
        """Replace a text in a configuration."""
        before = self.config(name)
        assert old in before
        self._config(name).write_text(before.replace(old, new))

    def run(self, name: str, command: Sequence[str], timeout_s: float = RUNS_WITHIN_S) -> CompletedProcess[str]:
        """Run a command on a machine as `Lab.run` does, so that the functions of clients.py work here too."""
        inside = processes.namespace_command(self.topology.instance(name).namespace, command)
        return subprocess.run(inside, capture_output=True, text=True, timeout=timeout_s, check=False)

    def ctl(self, name: str, *, process: bool = False) -> Ctl:
        """Return gale-ctl for a load balancer, or with `process` one that runs on any machine."""
        namespace = self.topology.instance(name).namespace
        if forks.wanted():
            return ForkedCtl(namespace=namespace, environment=SERVER)
        if process:
            return Ctl(program=processes.namespace_command(namespace, PROGRAM), environment=SERVER)
        return Ctl(environment={"GALE_SERVER": f"unix:{self.directory / name}.sock"})

    def phases(self, lb: str = "lb-0") -> dict[str, str]:
        return {node["id"]: node["phase"] for node in self.ctl(lb).json("node list")}

    def missing(self, *nodes: str, at: Sequence[str] = ()) -> str | None:
        """Return None once these nodes receive traffic from the load balancers in `at`, or else from all."""
        for lb in at or [instance.name for instance in self.topology.lbs]:
            try:
                phases = self.phases(lb)
            except AssertionError as error:
                return str(error)
            if waiting := [node for node in nodes if phases.get(node) != "routing"]:
                return f"{', '.join(waiting)} at {lb}: {phases}"
        return None

    def wait_routing(self, at: Sequence[str] = ()) -> None:
        nodes = [node.name for node in self.topology.node_instances]
        until(lambda: self.missing(*nodes, at=at), STARTS_WITHIN_S, pause_s=0.2)

    def answered_by(self, lb: str, version: int = 4) -> set[str]:
        """Send requests through a load balancer, and return the nodes that responded."""
        return set(clients.curl(self, endpoint(self.topology.instance(lb), PORT, version), 40))

    def transfers(self, lb: str, size: int, version: int = 4) -> tuple[int, int]:
        """Download and upload `size` bytes, and return how many bytes arrived in each direction."""
        target = endpoint(self.topology.instance(lb), PORT, version)
        return clients.download(self, target, size, "client"), clients.upload(self, target, size, "client")

    def upload(self, lb: str, size: int) -> int:
        """Upload at the rate of `download`, and return how many bytes reached the node."""
        slowly = "--limit-rate", str(download.PER_S), "--max-time", str(RUNS_WITHIN_S)
        return clients.upload(self, endpoint(self.topology.instance(lb), PORT), size, "client", *slowly)

    def peers(self, name: str) -> dict[str, str]:
        """Return the endpoint of each peer of a load balancer's interface, by the peer's public key."""

        def read() -> dict[str, str]:
            device = TunnelInterface(INTERFACE, self.directory / name / "wireguard").open()
            return {key: known.peer.endpoint for key, known in device.read().peers.items()}

        return netns.inside(self.topology.instance(name).namespace, read)

    @contextmanager
    def download(self, lb: str, version: int = 4, size: int = 1 << 28) -> Iterator["Download"]:
        """Start a download that reports its progress and its pauses. With the default size, it takes a minute."""
        log = self.directory / f"download-{time.monotonic_ns()}.log"
        served = dict(self.topology.instance(lb).serves)[version]
        command = [sys.executable, download.__file__, served, str(PORT), str(size)]
        process = processes.spawn(self.topology.client.namespace, command, log)
        try:
            yield Download(log)
        finally:
            processes.kill([process])

    def _config(self, name: str) -> Path:
        return self.directory / f"{name}.toml"

    def _spawn(self, instance: Instance, module: str, *words: str) -> None:
        spawn = forks.spawn if forks.wanted() else processes.spawn
        process = spawn(instance.namespace, python(module, *words), self.directory / f"{instance.name}.log")
        if module == "gale.cli.lb":
            processes.raise_priority(process.pid)
        self._processes.setdefault(instance.name, []).append(process)


class Download:
    """A Download follows the log of download.py, which gets a line every half second."""

    def __init__(self, log: Path) -> None:
        self._log = log

    def progress(self) -> tuple[int, float]:
        """Return the bytes received so far, and the longest pause in seconds."""
        lines = self._log.read_text().splitlines() if self._log.exists() else []
        size, pause_s = lines[-1].split() if lines else ("0", "0")
        return int(size), float(pause_s)

    def wait_for_progress(self, within_s: float = 20.0) -> None:
        before, _ = self.progress()
        until(lambda: None if self.progress()[0] > before + 1_000_000 else "more of the download", within_s)

    def is_stalled(self, for_s: float) -> bool:
        """Wait for this long, and return whether nothing arrived meanwhile."""
        before, _ = self.progress()
        time.sleep(for_s)
        return self.progress()[0] == before
