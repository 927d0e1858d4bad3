"""Builds, changes and removes a lab: a cluster of network namespaces with real gale programs."""

import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from gale.config import load_lb, load_node
from gale.errors import LabError
from gale.node.drain import NO_NEW_FLOWS
from gale_lab import certificates, netns, network, pins, processes, view, wireguard
from gale_lab.clients.feed import StatusFeed, TrafficFeed, python
from gale_lab.clients.traffic import ANSWER_TIMEOUT_S, TrafficPlan
from gale_lab.options import LabOptions, lb_toml, node_toml
from gale_lab.owned_namespaces import check_names_are_free
from gale_lab.processes import Process
from gale_lab.programs import ROLES_WITH_PROGRAMS, programs
from gale_lab.site import routing
from gale_lab.site.build import build_site
from gale_lab.store import LabRecord, Store
from gale_lab.topology import API_PORT, Instance, InstanceRole, Topology, api_server, check_prefix

STOP_WITHIN_S = 10.0
REMOVAL_GRACE_S = 0.3  # The load balancers get this long to remove a node that has announced its drain.
POLL_S = 0.05
SWEEPS_MAX = 10


@dataclass(frozen=True, slots=True)
class InstanceStatus:
    """An InstanceStatus is one row of `gale-lab status`. Its field names are the keys of the JSON output."""

    name: str
    role: InstanceRole
    namespace: str
    running: bool
    public: str | None
    private: str | None


class Lab:
    """A Lab is a handle for the lab with a given prefix.

    All of its state is on disk (store.py), so any process can continue with a lab that another one built:

      lab = Lab("gale-e2e")
      lab.up(LabOptions(nodes=2))
      lab.wait_routing(within_s=20)
      with lab.traffic(rate=100) as traffic: ...
      lab.kill("node-0")
      lab.down()
    """

    def __init__(self, prefix: str = "gale") -> None:
        check_prefix(prefix)
        self.prefix = prefix
        self.store = Store(prefix)
        self._defers_priority = False

    # Inspecting the lab

    @property
    def options(self) -> LabOptions:
        """Return the options that the lab was built with. Raises LabError if there is no lab."""
        return self._record().options

    @property
    def topology(self) -> Topology:
        return self.options.topology(self.prefix)

    @property
    def servers(self) -> tuple[str, ...]:
        """Return the API addresses of the load balancers that have been started at least once."""
        record = self._record()
        lbs = record.options.topology(self.prefix).lbs
        return tuple(api_server(lb) for lb in lbs if lb.name in record.processes)

    def leftovers(self) -> bool:
        """Return whether any part of a lab exists, even of one that is only half built or half removed."""
        return self.store.exists() or bool(self.store.namespaces())

    def status(self) -> list[InstanceStatus]:
        record = self._record()
        return [
            InstanceStatus(
                instance.name,
                instance.role,
                instance.namespace,
                self._is_running(record, instance),
                instance.public,
                instance.private,
            )
            for instance in record.options.topology(self.prefix).instances
        ]

    def log(self, name: str) -> str:
        """Return everything that an instance's programs have logged so far."""
        self.topology.instance(name)
        logs = [self.store.log(stem) for stem in (f"{name}-server", name)]
        return "".join(log.read_text(errors="replace") for log in logs if log.exists())

    def check_running(self, *names: str) -> None:
        """Raise LabError, with the last line of its log, if the programs of one of the named instances have exited.

        Without names, every instance that was started is checked.
        """
        record = self._record()
        for instance in record.options.topology(self.prefix).instances:
            if instance.name in (names or record.processes) and not self._is_running(record, instance):
                lines = self.log(instance.name).strip().splitlines()
                last_line = lines[-1] if lines else "it wrote nothing"
                raise LabError(f"{instance.name} has ended: {last_line}")

    # Building and removing

    def up(self, options: LabOptions | None = None) -> None:
        """Build the network and start all programs, without waiting for them. On failure, everything is removed."""
        options = options or LabOptions()
        topology = options.topology(self.prefix)
        with self.store.locked():
            if self.leftovers():
                raise LabError("a lab already exists; remove it with gale-lab down")
            check_names_are_free(topology.namespaces)
            record = LabRecord(options)
            try:
                self.store.create(record)
                if options.tls:
                    certificates.issue_all(self.store.tls, topology)
                for lb in topology.lbs:
                    self.store.state(lb.name).mkdir()
                for instance in (*topology.lbs, *topology.node_instances):
                    self._configure(topology, options, instance)
                network.build(topology, self.store.owned.make, self.store.directory / "wireguard")
                if options.site:
                    build_site(topology, options, self.store.log("site"))
                waiting = topology.lbs[options.members :] if options.members else ()
                for instance in topology.instances:
                    if instance not in waiting:
                        self._start(record, instance)
            except BaseException:
                self._remove()
                raise

    @contextmanager
    def measuring_pauses(self) -> Iterator[None]:
        """Give the servers a high priority during the block. A gale-lb that starts gets its own only afterwards.

        Its start takes much CPU time. On real machines that cannot delay clients and servers, but here they share the
        processors with it, and their delay would look like a pause in forwarding.
        """
        self._defers_priority = True
        self._set_priority_of_servers(processes.LOAD_BALANCER_NICE)
        try:
            yield
        finally:
            self._defers_priority = False
            self._set_priority_of_servers(0)
        for instance in self.topology.lbs:
            if process := self.running(instance.name).get("lb"):
                processes.raise_priority(process.pid)

    def _set_priority_of_servers(self, nice: int) -> None:
        for instance in self.topology.node_instances:
            if process := self.running(instance.name).get("server"):
                processes.set_priority(process.pid, nice)

    def wait_routing(
        self, within_s: float, check: Callable[[], None] = lambda: None, feed: StatusFeed | None = None
    ) -> None:
        """Wait until every started load balancer sends traffic to every node, and any floating address has a holder.

        `check` is called often, and may raise an exception to abort the wait. A running `feed` saves starting one.
        """
        topology = self.topology
        servers = self.servers
        deadline = time.monotonic() + within_s
        with nullcontext(feed) if feed else self.watch() as watch:
            while True:
                check()
                nodes = [node.name for node in (*topology.node_instances, *topology.lbs[: self.options.colocated])]
                missing = view.missing_for_routing(watch.latest, servers, nodes)
                floats = topology.layout.floating or topology.layout.routed
                if missing is None and floats and not view.holder(list(watch.latest.values())):
                    missing = "no load balancer holds the floating address"
                if missing is None:
                    return
                self._admit_agents(view.waiting(watch.latest.values()).intersection(nodes))
                self.check_running()
                if time.monotonic() > deadline:
                    raise LabError(f"not every node receives traffic after {within_s:.0f} s: {missing}")
                time.sleep(POLL_S)

    def _admit_agents(self, names: Iterable[str]) -> None:
        """Do what an operator does on one arm, where no agent registers by itself. A failure is retried later."""
        for name in names if self.options.one_arm else ():
            admit = python("gale.cli.ctl", "node", "admit", name, "--server", f"unix:{self.store.state('lb-0')}.sock")
            self.run("lb-0", [*admit, "--address", self.topology.instance(name).private or ""])

    def down(self) -> bool:
        """Remove the lab with this prefix, even if it is incomplete. Return whether there was anything to remove."""
        with self.store.locked():
            anything = self.leftovers()
            self._remove()
            return anything

    # Controlling one instance

    def configure(self, name: str, members: Sequence[str] = (), **changed: Any) -> None:
        """Rewrite an instance's configuration file, which it reads at its next start.

        The file follows the lab's options, except for the fields of LabOptions that are given in `changed`. If
        `members` names load balancers, they replace the configured list of load balancers.
        """
        record = self._record()
        topology = record.options.topology(self.prefix)
        listed = [topology.instance(member) for member in members]
        self._configure(topology, replace(record.options, **changed), self._program_instance(record, name), listed)

    def started(self, name: str) -> bool:
        """Return whether an instance was ever started. Load balancers that wait to become members were not."""
        return name in self._record().processes

    def running(self, name: str) -> dict[str, Process]:
        """Return the running processes of an instance, by kind.

        A load balancer has "lb". A node has "agent", "server", and one process for each iperf3 service.
        """
        record = self._record()
        return self._running(record, self._program_instance(record, name))

    def start(self, name: str) -> None:
        """Start those programs of a load balancer or node that are not running, or bring a site's router back."""
        if self._set_router(name, works=True):
            return
        with self.store.locked():
            record = self._record()
            self._start(record, self._program_instance(record, name))

    def stop(self, name: str) -> None:
        """Stop the programs of a load balancer or node gracefully, or take a site's router down.

        A node's agent gets SIGTERM first, which starts a drain. The server is stopped once the node gets no new flows,
        and the agent exits when the remaining flows have ended.
        """
        if self._set_router(name, works=False):
            return
        with self.store.locked():
            record = self._record()
            instance = self._program_instance(record, name)
            running = self._running(record, instance)
            previous_drains = self.log(name).count(NO_NEW_FLOWS)
            end_s = time.monotonic() + STOP_WITHIN_S
            if agent := running.pop("agent", None):
                processes.send(agent, signal.SIGTERM)
                while self.log(name).count(NO_NEW_FLOWS) == previous_drains and processes.alive(agent):
                    if time.monotonic() > end_s:
                        break
                    time.sleep(POLL_S)
                time.sleep(REMOVAL_GRACE_S)
            processes.end(list(running.values()), STOP_WITHIN_S)
            processes.kill(processes.wait_gone([agent] if agent else [], STOP_WITHIN_S))

    def kill(self, name: str) -> None:
        """Kill the programs of a load balancer or node with SIGKILL, or take a site's router down."""
        if self._set_router(name, works=False):
            return
        with self.store.locked():
            record = self._record()
            instance = self._program_instance(record, name)
            processes.kill(list(self._running(record, instance).values()))

    # Running commands and clients inside the lab

    def command(self, name: str, command: Sequence[str]) -> list[str]:
        """Return the command line that runs `command` in an instance's namespace."""
        return processes.namespace_command(self.topology.instance(name).namespace, command)

    @property
    def environment(self) -> dict[str, str]:
        """Return the environment variables that gale-ctl needs inside the lab.

        They point it at the instance's own API port. Otherwise it would find the Unix socket of a gale-lb that is
        installed on this machine, because network namespaces do not hide files. In a lab with TLS, they also name the
        operator's certificate.
        """
        credentials = certificates.environment(self.store.tls) if self._record().options.tls else {}
        return {"GALE_SERVER": f"127.0.0.1:{API_PORT}", **credentials}

    def run(self, name: str, command: Sequence[str], timeout_s: float = 30.0) -> subprocess.CompletedProcess[str]:
        """Run a command to completion in an instance's namespace, and capture its output."""
        return subprocess.run(
            self.command(name, command),
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
            env={**os.environ, **self.environment},
        )

    def traffic(
        self,
        endpoints: Sequence[str] | None = None,
        *,
        concurrency: int = 8,
        rate: float = 100.0,
        interval_s: float = 0.2,
        duration_s: float = 600.0,
        keep: bool = False,
        answer_timeout_s: float = ANSWER_TIMEOUT_S,
        client: str = "",
    ) -> TrafficFeed:
        """Start sending requests from a client, by default to every load balancer.

        `concurrency` and `rate` apply to each endpoint, and a rate of 0 means no limit. With `keep`, connections are
        reused.
        """
        topology = self.topology
        plan = TrafficPlan(
            tuple(endpoints or topology.endpoints), concurrency, rate, interval_s, duration_s, keep, answer_timeout_s
        )
        sender = topology.instance(client) if client else topology.usual_client
        return TrafficFeed(sender.namespace, plan, self.store.log("traffic"))

    def watch(self, interval_s: float = 0.1, *, inside: str | None = None, local: bool = False) -> StatusFeed:
        """Start polling every load balancer for its view of the cluster, from the private network.

        With `inside`, only that load balancer is polled, from its own namespace, which also works while it is cut off.
        With `local`, each load balancer reports only its own status, without waiting for its peers.
        """
        if inside is None:
            namespace = self.topology.switch_namespace
            servers = self.servers
        else:
            namespace = self.topology.instance(inside).namespace
            servers = (f"127.0.0.1:{API_PORT}",)
        return StatusFeed(namespace, servers, self.store.log("watch"), interval_s, local, self.environment)

    def disconnect(self, name: str) -> None:
        """Remove an instance's WireGuard interface."""
        wireguard.disconnect(self.topology.instance(name).namespace)

    def connect(self, name: str) -> None:
        """Create an instance's WireGuard interface again."""
        wireguard.connect(self.topology, self.store.directory / "wireguard", name)

    @contextmanager
    def edit_record(self) -> Iterator[LabRecord]:
        """Yield the lab's record under the lock, and save it if the block succeeds."""
        with self.store.locked():
            record = self._record()
            yield record
            self.store.write(record)

    # Private helpers

    def _record(self) -> LabRecord:
        record = self.store.read()
        if record is None:
            raise LabError("there is no lab: gale-lab up")
        return record

    def _program_instance(self, record: LabRecord, name: str) -> Instance:
        """Return the load balancer or node with this name. Raises LabError for any other kind of instance."""
        instance = record.options.topology(self.prefix).instance(name)
        if instance.role not in ROLES_WITH_PROGRAMS:
            raise LabError(f"{name} runs no program: only load balancers and nodes can be started and stopped")
        return instance

    def _set_router(self, name: str, *, works: bool) -> bool:
        """Bring `name` up or take it down if it is a router of a site, and return whether it is one."""
        topology = self.topology
        instance = topology.instance(name)
        if instance in topology.routers:
            routing.set_router(topology, instance, works=works)
        return instance in topology.routers

    def _tls(self, options: LabOptions, instance: Instance) -> str:
        return certificates.toml(self.store.tls, instance.name) if options.tls else ""

    def _running(self, record: LabRecord, instance: Instance) -> dict[str, Process]:
        started = record.processes.get(instance.name, {})
        return {kind: process for kind, process in started.items() if processes.alive(process)}

    def _is_running(self, record: LabRecord, instance: Instance) -> bool:
        """Return whether all of an instance's programs run. One without programs only has to exist or be connected."""
        topology = record.options.topology(self.prefix)
        if instance in topology.routers:
            return routing.is_working(topology, instance)
        if instance.role not in ROLES_WITH_PROGRAMS:
            return netns.path(instance.namespace).exists()
        return self._running(record, instance).keys() == programs(self.store, record.options, instance).keys()

    def _configure(
        self, topology: Topology, options: LabOptions, instance: Instance, members: Sequence[Instance] = ()
    ) -> None:
        """Write an instance's configuration file and load it. Raises ConfigError if the instance would refuse it."""
        file = self.store.config(instance.name)
        if instance.role is InstanceRole.LOAD_BALANCER:
            text = lb_toml(topology, options, self.store.state(instance.name), members)
            file.write_text(text + self._tls(options, instance))
            load_lb(file)
        else:
            file.write_text(node_toml(topology, options, instance.name, members) + self._tls(options, instance))
            load_node(file)

    def _start(self, record: LabRecord, instance: Instance) -> None:
        """Start the programs of an instance that are not running, and save the record after each one."""
        running = self._running(record, instance)
        for kind, command in programs(self.store, record.options, instance).items():
            if kind not in running:
                log = self.store.log(instance.name if kind in ("lb", "agent") else f"{instance.name}-server")
                started = record.processes.setdefault(instance.name, {})
                state = {"STATE_DIRECTORY": str(self.store.state(instance.name))} if kind == "agent" else {}
                environment = {**state, **record.environments.get(instance.name, {})}
                started[kind] = self._spawn(instance, kind, command, log, environment)
                if kind == "lb" and not self._defers_priority:
                    processes.raise_priority(started[kind].pid)
                self.store.write(record)

    def _spawn(
        self, instance: Instance, kind: str, command: Sequence[str], log: Path, environment: Mapping[str, str] | None
    ) -> Process:
        named = processes.with_host_name(instance.name, command) if kind == "lb" else command
        return processes.spawn(instance.namespace, named, log, environment)

    def _remove(self) -> None:
        """Kill the lab's processes, and remove its pinned maps, namespaces and directory."""
        namespaces = self.store.namespaces()
        try:
            record = self.store.read()
        except LabError:
            record = None  # An unreadable record must not prevent the removal of a lab.
        recorded = [process for kinds in record.processes.values() for process in kinds.values()] if record else []
        processes.kill(recorded)
        for _ in range(SWEEPS_MAX):  # A process may have started another one before it was killed.
            if not (left := processes.in_namespaces(namespaces)):
                break
            processes.kill(left)
        pins.remove(namespaces)
        network.remove(namespaces)
        self.store.remove()
