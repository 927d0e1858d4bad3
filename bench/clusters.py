"""Operates the cluster that the manual recommends, and its usual alternative, HAProxy with keepalived.

Both run on the same machines with one floating address, and check the same servers equally often.
"""

import compileall
import signal
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from bench.growth import tree_of
from bench.keepalived import start_keepalived
from gale.core.config.shared_config import HealthPolicy
from gale.core.health.checks.tally import usual_interval_s
from gale_lab import processes
from gale_lab.cluster import Lab
from gale_lab.faults import Faults
from gale_lab.options import LabOptions
from tests.support import haproxy
from tests.support.ctl import Ctl
from tests.support.floating import holder, is_leader, wait_for_holder
from tests.support.released import COMMITS, PREVIOUS
from tests.support.waiting import until

GALE, HAPROXY = "gale", "HAProxy"
CHECKS_TIMEOUT = f"{HealthPolicy().checks_timeout_ms}ms"  # This is gale's default. That of a lab is shorter.
RECOMMENDED = LabOptions(floating=True, tls=True, agentless=True, checks_timeout=CHECKS_TIMEOUT)
WITHIN_S = 180.0  # The first start of gale-lb has to compile the BPF programs.


class Cluster(ABC):
    """A Cluster runs one product on the load balancer machines of a lab. It expects that nothing runs there yet."""

    restart_delay_s: float
    """This is how long the product's systemd unit waits before it starts a crashed program again."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.names = [lb.name for lb in lab.topology.lbs]
        self.address = lab.topology.endpoints[0].partition(":")[0]

    def start_all(self) -> str:
        """Start everything that is not running, and return the active machine once the others could replace it."""
        for name in self.names:
            self.start(name)
        return self.wait_ready()

    def programs(self, name: str) -> list[processes.Process]:
        """Return all processes on a machine."""
        return processes.in_namespaces([self.lab.topology.instance(name).namespace])

    def others(self, name: str) -> list[str]:
        return [other for other in self.names if other != name]

    def crash(self, name: str) -> None:
        """Kill the load balancer's program, and start it again as systemd would."""
        self.kill(name)
        time.sleep(self.restart_delay_s)
        self.start(name)

    @abstractmethod
    def start(self, name: str) -> None:
        """Start the programs of a machine that are not running."""

    @abstractmethod
    def wait_ready(self) -> str:
        """Wait until the cluster is complete, and return the active machine."""

    @abstractmethod
    def kill(self, name: str) -> None:
        """Kill gale-lb or HAProxy with SIGKILL."""

    @abstractmethod
    def remove(self, name: str) -> None:
        """Stop all programs of a machine, and leave nothing of them in its kernel."""

    @abstractmethod
    def restart(self, name: str) -> None:
        """Replace the running program with a new process, in the gentlest way that the product has."""

    @abstractmethod
    def upgrade(self, active: str) -> None:
        """Upgrade one machine after another."""

    @abstractmethod
    def hand_over(self, name: str) -> None:
        """Move the address away from a machine, as an operator does before a reboot."""


class GaleCluster(Cluster):
    restart_delay_s = 0.5

    @contextmanager
    def previous_release(self, revision: str = COMMITS[PREVIOUS]) -> Iterator[None]:
        """Make every load balancer start as the previous release or another revision, until it is upgraded."""
        with tree_of(revision) as tree:
            compileall.compile_dir(tree / "gale", quiet=1)  # A process that compiles its modules keeps more memory.
            with self.lab.edit_record() as record:
                record.environments = {name: {"PYTHONPATH": str(tree)} for name in self.names}
            yield

    def start(self, name: str) -> None:
        self.lab.start(name)

    def wait_ready(self) -> str:
        self.lab.wait_routing(WITHIN_S)
        # The previous release does not report its standbys in the same way.
        return holder(self.lab) if self._outdated() else wait_for_holder(self.lab)

    def kill(self, name: str) -> None:
        self.lab.kill(name)

    def remove(self, name: str) -> None:
        self.lab.stop(name)
        Faults(self.lab).detach(name)

    def restart(self, name: str) -> None:
        self.lab.stop(name)
        self.lab.start(name)

    def upgrade(self, active: str) -> None:
        """Follow docs/UPGRADING.md: upgrade the followers, hand over the leadership, and upgrade the former leader."""
        leader = self.leader()
        for name in (*self.others(leader), leader):
            if name == leader:
                Ctl.of(self.lab, name)("cluster transfer")
            with self.lab.edit_record() as record:
                del record.environments[name]
            self.restart(name)
            self.wait_ready()

    def hand_over(self, name: str) -> None:
        self.move(self.others(name)[0])

    def leader(self) -> str:
        """Return the leader. One that holds the address may be handing over while the load balancers are asked."""
        found: list[str] = []

        def missing() -> str | None:
            found.extend(name for name in self.names if is_leader(self.lab, name))
            return None if found else "a leader"

        until(missing, within_s=10)
        return found[-1]

    def move(self, to: str) -> None:
        """Move the floating address to a load balancer, and wait until it holds it."""

        def missing() -> str | None:
            Ctl.of(self.lab, to)("address move", self.address, self.lab.topology.instance(to).private, code=(0, 1, 3))
            return None if holder(self.lab) == to else f"{to} to hold the address"

        until(missing, within_s=30)

    def _outdated(self) -> bool:
        record = self.lab.store.read()
        return bool(record and record.environments)


class HAProxyCluster(Cluster):
    """HAProxy runs in master-worker mode, like Debian's service. keepalived checks that its master process exists."""

    restart_delay_s = 0.1

    def start(self, name: str) -> None:
        pid_file, probe = (self._file(name, suffix) for suffix in ("pid", "sh"))
        if not self._named(name, "haproxy"):
            haproxy.start(self.lab, name, self._configuration(name), "-W", "-p", str(pid_file))
            until(lambda: None if len(self._named(name, "haproxy")) > 1 else "a master and a worker", within_s=10)
        if not self._named(name, "keepalived"):
            probe.write_text(f"read pid <{pid_file} && kill -0 $pid\n")
            start_keepalived(self.lab, name, f"/bin/sh {probe}")

    def wait_ready(self) -> str:
        def missing() -> str | None:
            logs = [self.lab.store.log(f"{name}-keepalived").read_text() for name in self.names]
            states = sorted(log.rpartition("Entering ")[2].partition(" ")[0] for log in logs)
            is_ready = states == [*["BACKUP"] * (len(logs) - 1), "MASTER"] and len(self._holders()) == 1
            return None if is_ready else f"one master and otherwise backups, but keepalived has {states}"

        until(missing, within_s=30)
        time.sleep(1)  # A keepalived that has just started may still take the address.
        until(missing, within_s=30)
        return self._holders()[0]

    def kill(self, name: str) -> None:
        processes.kill(self._named(name, "haproxy"))

    def remove(self, name: str) -> None:
        self.hand_over(name)
        self.kill(name)

    def restart(self, name: str) -> None:
        """Reload seamlessly. A new worker takes over the listeners, and the old one keeps its open connections."""
        before = self._named(name, "haproxy")
        master = int(self._file(name, "pid").read_text())
        processes.send(next(process for process in before if process.pid == master), signal.SIGUSR2)
        until(lambda: None if set(self._named(name, "haproxy")) - set(before) else "a new worker", within_s=10)

    def upgrade(self, active: str) -> None:
        """Reload, as Debian's package does after an upgrade. The master executes the installed program again."""
        for name in (*self.others(active), active):
            self.restart(name)

    def hand_over(self, name: str) -> None:
        """Stop keepalived, which asks the backups to take the address at once."""
        processes.end(self._named(name, "keepalived"), grace_s=10)

    def _named(self, name: str, program: str) -> list[processes.Process]:
        named = []
        for process in self.programs(name):
            with suppress(OSError):
                if Path(f"/proc/{process.pid}/comm").read_text().strip() == program:
                    named.append(process)
        return named

    def _holders(self) -> list[str]:
        return [name for name in self.names if self.lab.run(name, ["ip", "address", "show", "to", self.address]).stdout]

    def _file(self, name: str, suffix: str) -> Path:
        return self.lab.store.config(f"{name}-haproxy").with_suffix(f".{suffix}")

    def _configuration(self, name: str) -> str:
        """Return the lab's services for HAProxy."""
        topology = self.lab.topology
        check = f"check inter {round(1_000 * usual_interval_s(HealthPolicy()))}ms"
        text = f"""\
global
    nbthread 1
    maxconn 4000
    stats socket {self._file(name, "sock")} mode 600 level admin expose-fd listeners
defaults
    mode tcp
    balance roundrobin
    option splice-auto
    timeout connect 5s
    timeout client 60s
    timeout server 60s
"""
        for service in self.lab.options.services:
            text += f"listen {service.name}\n    bind :{service.port} backlog 4096\n"
            for node in topology.node_instances:
                text += f"    server {node.name} {node.private}:{service.target_port} {check}\n"
        return text


CLUSTERS: dict[str, type[Cluster]] = {GALE: GaleCluster, HAPROXY: HAProxyCluster}


@contextmanager
def stopped_lab(prefix: str, options: LabOptions = RECOMMENDED) -> Iterator[Lab]:
    """Build a lab, and kill its load balancers before they have changed anything."""
    lab = Lab(prefix)
    lab.down()
    try:
        lab.up(options)
        for lb in lab.topology.lbs[: options.members]:
            lab.kill(lb.name)
        yield lab
    finally:
        lab.down()
