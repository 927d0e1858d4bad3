"""Builds a lab with a service, a server and client addresses for each workload, and starts the load in it."""

import json
import resource
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from bench.clusters import RECOMMENDED
from bench.forwarder_lab import wait_listening
from bench.sustained.workloads import Workload
from e2e.comparison.hosts import stopped_lab
from gale_lab import netns, processes
from gale_lab.cluster import Lab
from gale_lab.topology import Instance
from tests.support.labs import lab_prefix

SERVICE_RANGE, CLIENT_RANGE = "10.77.1.64/27", "10.79.0.0/16"
NICE = -5  # The load comes before other work on the machine, but after the load balancer.
HOST_NAME, LOOKUP_TIMEOUT_S = "server.test", 2
OVERFLOWS = "UdpRcvbufErrors", "UdpSndbufErrors", "TcpExtListenOverflows"


@dataclass(frozen=True)
class Service:
    """A Service is a workload's place in the lab."""

    name: str
    workload: Workload
    address: str
    server: Instance
    first_client: str


class Testbed:
    def __init__(self, lab: Lab, workloads: Mapping[str, Workload]) -> None:
        self.lab = lab
        self.topology = lab.topology
        self.folder = lab.store.directory
        self.services = [
            Service(name, workload, f"10.77.1.{65 + n}", self.topology.node_instances[n], f"10.79.{4 * n}.1")
            for n, (name, workload) in enumerate(workloads.items())
        ]

    def shell(self, namespace: str, script: str, text: str = "") -> str:
        return processes.run_command(processes.namespace_command(namespace, ["sh", "-ec", script]), text)

    def spawn(self, machine: Instance, log: str, *command: object) -> processes.Process:
        process = processes.spawn(machine.namespace, list(map(str, command)), self.lab.store.log(log))
        processes.set_priority(process.pid, NICE)
        return process

    def prepare_network(self) -> None:
        """Give the clients their addresses and Linux's default ports, and the links a queue that outlasts a stall."""
        client = self.topology.client
        self.shell(client.namespace, f"ip route add local {CLIENT_RANGE} dev lo")
        self.shell(client.namespace, "sysctl net.ipv4.ip_local_port_range='32768 60999'")
        for lb in self.topology.lbs:
            self.shell(lb.namespace, f"ip route add {CLIENT_RANGE} via {client.public}")
            for link in lb.links:  # With GRO, a veth queues only 256 frames.
                port = self.topology.port(lb, link.interface)
                self.shell(self.topology.switch_namespace, f"ethtool -K {port} gro off")

    def start_load(self, service: Service, programs: Path, start_s: float, seconds: float) -> processes.Process:
        """Start a workload's server and clients. At their end, the log with the service's name has their tally."""
        workload, client = service.workload, self.topology.client
        pace = start_s, seconds, workload.rate
        if workload.kind != "glibc":
            target = workload.kind, service.address, workload.port
            clients = netns.path(client.namespace), service.first_client, workload.clients
            return self.spawn(service.server, service.name, programs / "traffic", *pace, *target, *clients)
        options = f"-k -C /dev/null --pid-file -8 - -R -h --host-record={HOST_NAME},192.0.2.1,2001:db8::1"
        dnsmasq = self.spawn(service.server, "dnsmasq", "dnsmasq", *options.split())
        wait_listening(self.lab, service.server, workload.port, dnsmasq)
        resolver = self.folder / "resolv.conf"
        resolver.write_text(f"nameserver {service.address}\noptions attempts:1 timeout:{LOOKUP_TIMEOUT_S}\n")
        with_resolver = "unshare", "--mount", "sh", "-ec", 'mount --bind "$0" /etc/resolv.conf; exec "$@"', resolver
        lookups = programs / "lookups", *pace, f"{HOST_NAME}.", LOOKUP_TIMEOUT_S
        return self.spawn(client, service.name, *with_resolver, *lookups)

    def overflows(self) -> Counter[str]:
        """Return the packets that full queues have lost so far. The backlog is that of the whole machine."""
        cores = Path("/proc/net/softnet_stat").read_text().splitlines()
        lost = Counter(backlog=sum(int(core.split()[1], 16) for core in cores))
        for machine in self.topology.instances:
            counters = json.loads(self.shell(machine.namespace, f"nstat -asjz {' '.join(OVERFLOWS)}"))["kernel"]
            lost.update({f"{machine.name} {name}": count for name, count in counters.items()})
        for namespace in self.topology.namespaces:
            for link in json.loads(self.shell(namespace, "ip -json -statistics link")):
                machine_name = namespace.removeprefix(f"{self.lab.prefix}-")
                lost[f"{machine_name} {link['ifname']}"] = link["stats64"]["tx"]["dropped"]
        return lost


@contextmanager
def built_testbed(load_balancers: int, workloads: Mapping[str, Workload]) -> Iterator[Testbed]:
    """Build the lab. Nothing runs on its load balancers yet."""
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    options = replace(RECOMMENDED, load_balancers=load_balancers, nodes=len(workloads))
    with stopped_lab(lab_prefix("gale-steady"), options) as lab:
        testbed = Testbed(lab, workloads)
        testbed.prepare_network()
        yield testbed


def compile_generators(folder: Path) -> None:
    for source in Path(__file__).parent.glob("*.c"):
        processes.run_command(["cc", "-O2", "-pthread", "-o", str(folder / source.stem), str(source)])
