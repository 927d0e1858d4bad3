"""Builds, changes and removes a lab: a cluster of network namespaces with real gale programs."""

import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

from gale.config import load_lb, load_node
from gale.errors import LabError
from gale.lab import certificates, netns, network, pins, processes, view, wireguard
from gale.lab.clients.feed import StatusFeed, TrafficFeed
from gale.lab.clients.traffic import ANSWER_TIMEOUT_S, TrafficPlan
from gale.lab.options import LabOptions, lb_toml, node_toml
from gale.lab.owned_namespaces import check_names_are_free
from gale.lab.processes import Process
from gale.lab.programs import ROLES_WITH_PROGRAMS, programs
from gale.lab.site import routing
from gale.lab.site.build import build_site
from gale.lab.store import LabRecord, Store
from gale.lab.topology import API_PORT, Instance, InstanceRole, Topology, api_server, check_prefix
from gale.node.drain import NO_NEW_FLOWS

STOP_WITHIN_S = 10.0
REMOVAL_GRACE_S = 0.3  # from the node's goodbye until the load balancers have taken it out
POLL_S = 0.05
SWEEPS_MAX = 10


@dataclass(frozen=True, slots=True)
class InstanceStatus:
    name: str
    role: InstanceRole
    namespace: str
    running: bool
    public: str | None
    private: str | None


class Lab:
    """All that it knows is on disk (store.py), so any process can go on with a lab that another one built.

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

    # What is there

    @property
    def options(self) -> LabOptions:
        """Raises LabError when there is no lab."""
        return self._record().options

    @property
    def topology(self) -> Topology:
        return self.options.topology(self.prefix)

    @property
    def servers(self) -> tuple[str, ...]:
        """Where gale-ctl asks: the load balancers that were started at some time."""
        record = self._record()
        lbs = record.options.topology(self.prefix).lbs
        return tuple(api_server(lb) for lb in lbs if lb.name in record.processes)

    def leftovers(self) -> bool:
        """Whether anything of a lab is there, whole or not."""
        return self.store.exists() or bool(self.store.namespaces())

    def status(self) -> list[InstanceStatus]:
        record = self._record()
        return [
            InstanceStatus(i.name, i.role, i.namespace, self._is_running(record, i), i.public, i.private)
            for i in record.options.topology(self.prefix).instances
        ]

    def log(self, name: str) -> str:
        """What an instance's programs have written so far."""
        self.topology.instance(name)
        logs = [self.store.log(stem) for stem in (f"{name}-server", name)]
        return "".join(log.read_text(errors="replace") for log in logs if log.exists())

    def check_running(self, *names: str) -> None:
        """Raise LabError with the last words of an instance whose programs have ended; of all that were started."""
        record = self._record()
        for instance in record.options.topology(self.prefix).instances:
            if instance.name in (names or record.processes) and not self._is_running(record, instance):
                words = self.log(instance.name).strip().splitlines()
                raise LabError(f"{instance.name} has ended: {words[-1] if words else 'it wrote nothing'}")

    # Building and removing

    def up(self, options: LabOptions | None = None) -> None:
        """Build the network and start every program; they are not waited for. What fails is removed again."""
        options = options or LabOptions()
        topology = options.topology(self.prefix)
        with self.store.locked():
            if self.leftovers():
                raise LabError("a lab is there already: gale-lab down")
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

    def wait_routing(self, within_s: float, check: Callable[[], None] = lambda: None) -> None:
        """Wait until each node routes on every load balancer that was started. `check`, called often, may raise."""
        topology, servers = self.topology, self.servers
        deadline = time.monotonic() + within_s
        with self.watch() as watch:
            while True:
                check()
                nodes = [node.name for node in (*topology.node_instances, *topology.lbs[: self.options.colocated])]
                missing = view.missing_for_routing(watch.latest, servers, nodes)
                if missing is None and topology.layout.floating and not view.holder(list(watch.latest.values())):
                    missing = "nobody holds the floating address"
                if missing is None:
                    return
                self.check_running()
                if time.monotonic() > deadline:
                    raise LabError(f"not every node routes after {within_s:.0f} s: {missing}")
                time.sleep(POLL_S)

    def down(self) -> bool:
        """Remove everything that a lab of this prefix made, however far. Returns whether there was anything."""
        with self.store.locked():
            anything = self.leftovers()
            self._remove()
            return anything

    # One instance

    def configure(self, name: str, members: Sequence[str] = (), **changed: Any) -> None:
        """Write an instance's configuration anew, as it is read at its next start.

        It is what the lab was asked for, but for the fields of LabOptions that are given here, and for the configured
        list when `members` names the load balancers in it.
        """
        record = self._record()
        topology = record.options.topology(self.prefix)
        listed = [topology.instance(member) for member in members]
        self._configure(topology, replace(record.options, **changed), self._program_instance(record, name), listed)

    def started(self, name: str) -> bool:
        """Whether an instance's programs were ever started: that of a load balancer that waits were not."""
        return name in self._record().processes

    def running(self, name: str) -> dict[str, Process]:
        """What runs of a load balancer ("lb") or a node ("agent", "server", and more where there is iperf3)."""
        record = self._record()
        return self._running(record, self._program_instance(record, name))

    def start(self, name: str) -> None:
        """Start what does not run of a load balancer or a node, or a site's router."""
        if self._set_router(name, works=True):
            return
        with self.store.locked():
            record = self._record()
            self._start(record, self._program_instance(record, name))

    def stop(self, name: str) -> None:
        """End a load balancer's or a node's programs in good order: a node's server when it gets no new flows, and its
        agent when those that it had have ended."""
        if self._set_router(name, works=False):
            return
        with self.store.locked():
            record = self._record()
            instance = self._program_instance(record, name)
            running = self._running(record, instance)
            previous_drains, end_s = self.log(name).count(NO_NEW_FLOWS), time.monotonic() + STOP_WITHIN_S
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
        """SIGKILL: a load balancer's or a node's programs are gone at once, and nobody is told."""
        if self._set_router(name, works=False):
            return
        with self.store.locked():
            record = self._record()
            instance = self._program_instance(record, name)
            processes.kill(list(self._running(record, instance).values()))

    # Commands and programs inside

    def command(self, name: str, command: Sequence[str]) -> list[str]:
        """The command line that runs `command` in an instance's namespace."""
        return processes.namespace_command(self.topology.instance(name).namespace, command)

    @property
    def environment(self) -> dict[str, str]:
        """What makes a gale-ctl that is run inside ask there, and not at the socket of a gale-lb of this machine, which
        namespaces do not hide; and an operator's, in a lab with certificates."""
        proof = certificates.environment(self.store.tls) if self._record().options.tls else {}
        return {"GALE_SERVER": f"127.0.0.1:{API_PORT}", **proof}

    def run(self, name: str, command: Sequence[str], timeout_s: float = 30.0) -> subprocess.CompletedProcess[str]:
        """Run a command to its end in an instance's namespace, with its output caught."""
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
        """Requests from a client, to every load balancer unless told; counts are per endpoint, rate 0 is no limit.
        `keep`: connections are used again."""
        topology = self.topology
        plan = TrafficPlan(
            tuple(endpoints or topology.endpoints), concurrency, rate, interval_s, duration_s, keep, answer_timeout_s
        )
        sender = topology.instance(client) if client else topology.usual_client
        return TrafficFeed(sender.namespace, plan, self.store.log("traffic"))

    def watch(self, interval_s: float = 0.1, *, inside: str | None = None, local: bool = False) -> StatusFeed:
        """Every load balancer's view of the cluster, asked again and again from the private side.

        inside  only this one's, asked on its own machine: also when nobody reaches it
        local   what each says of itself alone, at once
        """
        place, servers = self.topology.switch_namespace, self.servers
        if inside is not None:
            place, servers = self.topology.instance(inside).namespace, (f"127.0.0.1:{API_PORT}",)
        return StatusFeed(place, servers, self.store.log("watch"), interval_s, local, self.environment)

    def disconnect(self, name: str) -> None:
        """Remove an instance's WireGuard interface."""
        wireguard.disconnect(self.topology.instance(name).namespace)

    def connect(self, name: str) -> None:
        """Make an instance's WireGuard interface again."""
        wireguard.connect(self.topology, self.store.directory / "wireguard", name)

    def enable_kernel_routing(self, name: str) -> None:
        """Plain kernel routing client → load balancer → node, without gale: what gale is measured against."""
        topology = self.topology
        network.enable_kernel_routing(topology, topology.instance(name))

    @contextmanager
    def edit_record(self) -> Iterator[LabRecord]:
        """The lab's notes, to be changed: kept when the work is done."""
        with self.store.locked():
            record = self._record()
            yield record
            self.store.write(record)

    # Inside

    def _record(self) -> LabRecord:
        record = self.store.read()
        if record is None:
            raise LabError("there is no lab: gale-lab up")
        return record

    def _program_instance(self, record: LabRecord, name: str) -> Instance:
        instance = record.options.topology(self.prefix).instance(name)
        if instance.role not in ROLES_WITH_PROGRAMS:
            raise LabError(f"{name} runs no program: only load balancers and nodes start and stop")
        return instance

    def _set_router(self, name: str, *, works: bool) -> bool:
        """Returns whether `name` is a router of a site."""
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
        topology = record.options.topology(self.prefix)
        if instance in topology.routers:
            return routing.is_working(topology, instance)
        if instance.role not in ROLES_WITH_PROGRAMS:
            return netns.path(instance.namespace).exists()
        return self._running(record, instance).keys() == programs(self.store, record.options, instance).keys()

    def _configure(
        self, topology: Topology, options: LabOptions, instance: Instance, members: Sequence[Instance] = ()
    ) -> None:
        """Raises ConfigError for what the instance would refuse."""
        file = self.store.config(instance.name)
        if instance.role is InstanceRole.LOAD_BALANCER:
            text = lb_toml(topology, options, self.store.state(instance.name), members)
            file.write_text(text + self._tls(options, instance))
            load_lb(file)
        else:
            file.write_text(node_toml(topology, options, instance.name, members) + self._tls(options, instance))
            load_node(file)

    def _start(self, record: LabRecord, instance: Instance) -> None:
        running = self._running(record, instance)
        for kind, command in programs(self.store, record.options, instance).items():
            if kind not in running:
                log = self.store.log(instance.name if kind in ("lb", "agent") else f"{instance.name}-server")
                started = record.processes.setdefault(instance.name, {})
                started[kind] = processes.spawn(
                    instance.namespace, command, log, record.environments.get(instance.name)
                )
                self.store.write(record)

    def _remove(self) -> None:
        namespaces = self.store.namespaces()
        try:
            record = self.store.read()
        except LabError:
            record = None  # unreadable notes must not keep a lab from being removed
        recorded = [process for kinds in record.processes.values() for process in kinds.values()] if record else []
        processes.kill(recorded)
        for _ in range(SWEEPS_MAX):  # what is killed may have started something meanwhile
            if not (left := processes.in_namespaces(namespaces)):
                break
            processes.kill(left)
        pins.remove(namespaces)
        network.remove(namespaces)
        self.store.remove()
