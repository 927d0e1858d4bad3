"""Builds load balancers that share their machines with containers and guests, and puts clients and servers there."""

import json
import shutil
import socket
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import product
from pathlib import Path

from e2e.placement.endpoints import Server, connect, use_all
from gale_lab import netns
from gale_lab.cluster import Lab
from gale_lab.faults import Faults
from gale_lab.options import LabOptions
from gale_lab.store import LabRecord
from gale_lab.topology import FLOATING_HOST, SOURCE_HOST, Instance, Topology, address, network
from tests.support import engines, helpers
from tests.support.commands import run
from tests.support.connections import web_page
from tests.support.ctl import Ctl
from tests.support.floating import holder, wait_for_holder
from tests.support.waiting import STARTS_WITHIN_S, until

VERSIONS = (4, 6)
PRIVATE = 2  # This is the number of the lab's private network.
FIRST_SERVICE_PORT = 8_001
HOST_PORT, PUBLISHED_PORT, INNER_PORT, OWN_PORT = 7_001, 7_002, 7_003, 7_004
BRIDGE, SHIM = "vmbr0", "shim"
DOCKER_WITH_IPV6 = {"experimental": True, "ip6tables": True}
CONNECTION_TRACKING = (
    "table inet host { chain input { type filter hook input priority 0; ct state invalid counter; }; }"
)


@dataclass(frozen=True)
class Setup:
    """A Setup says what the machines look like.

    With `one_arm`, a machine has one interface, and one floating address serves both sides. Without `floating`, there
    is a single load balancer, which serves at its own address. A `bridge` replaces the interface as on Proxmox.
    `engine_system` is the root file system of another Debian release, whose engine is then used.
    """

    engine: str = ""
    one_arm: bool = True
    floating: bool = True
    hook: str = "auto"
    routed: bool = False
    macvlan: bool = False
    bridge: bool = False
    mtu: int = 1_500
    engine_system: Path | None = None


@dataclass(frozen=True)
class Place:
    """A Place is where a client or a server runs. `machine` is its load balancer, or empty for another machine.

    A server listens at `listens`, and load balancers reach it at `addresses` and `port`.
    """

    kind: str
    machine: str
    namespace: Path
    addresses: tuple[str, ...] = ()
    port: int = 0
    listens: tuple[tuple[str, int], ...] = ()

    @property
    def name(self) -> str:
        return f"{self.kind}-{self.machine}".strip("-").replace(" ", "-")


def _server(kind: str, machine: str, namespace: Path, addresses: Sequence[str], port: int) -> Place:
    return Place(kind, machine, namespace, tuple(addresses), port, tuple((ip, port) for ip in addresses))


def _both(net: int, host: int) -> list[str]:
    return [address(net, host, version) for version in VERSIONS]


class _EmptyLab(Lab):
    """An _EmptyLab starts nothing until `may_start` is set, and leaves the configuration to its user."""

    may_start = False

    def _configure(self, topology: Topology, options: LabOptions, instance: Instance, members: Sequence[Instance] = ()):
        pass

    def _start(self, record: LabRecord, instance: Instance) -> None:
        if self.may_start:
            super()._start(record, instance)


class Site:
    """A Site has the machines of one Setup. Each server has a service of its own."""

    def __init__(self, setup: Setup, lab: _EmptyLab, folder: Path, stack: ExitStack) -> None:
        self.setup, self.lab, self.folder, self._stack = setup, lab, folder, stack
        topology = lab.topology
        self.machines = [lb.name for lb in topology.lbs]
        self.public = BRIDGE if setup.bridge else str(topology.layout.front)
        self.private = BRIDGE if setup.bridge else "private"
        self.addresses = _both(topology.layout.front.number, FLOATING_HOST if setup.floating else 10)
        self.engines: dict[str, engines.Engine] = {}
        self.clients = [Place("another machine", "", self.namespace("client"))]
        self.servers: dict[Place, Server] = {}
        self.ports: dict[Place, int] = {}
        self.add_server(_server("another machine", "", self.namespace("node-0"), _both(PRIVATE, 100), HOST_PORT))

    def namespace(self, name: str) -> Path:
        return netns.path(f"{self.lab.prefix}-{name}")

    def sh(self, namespace: Path, script: str) -> str:
        return run(self.lab, "client", "nsenter", f"--net={namespace}", "bash", "-ec", script)

    def own_addresses(self, machine: str) -> list[str]:
        return _both(PRIVATE, 10 + self.machines.index(machine))

    def add_server(self, place: Place) -> None:
        self.ports.setdefault(place, FIRST_SERVICE_PORT + len(self.ports))
        self.servers[place] = Server(place.name)
        self._stack.enter_context(self.servers[place].listening(place.namespace, list(place.listens)))

    def client(self, kind: str, machine: str = "") -> Path:
        return next(place.namespace for place in self.clients if (place.kind, place.machine) == (kind, machine))

    def server(self, kind: str, machine: str = "") -> Place:
        return next(place for place in self.servers if (place.kind, place.machine) == (kind, machine))

    def connect(
        self, client: Path, server: Place, version: int = 4, kind: int = socket.SOCK_STREAM, source_port: int = 0
    ) -> socket.socket:
        """Connect to the service of a server."""
        return connect(client, (self.addresses[VERSIONS.index(version)], self.ports[server]), kind, source_port)

    def open_all(self, stack: ExitStack, servers: Sequence[Place] = ()) -> list[tuple[socket.socket, str]]:
        """Connect each client to these servers, or else to the shared ones, in both IP versions."""
        kept = [
            (stack.enter_context(self.connect(client.namespace, server, version)), server.name)
            for client, server, version in product(self.clients, servers or self.shared_servers, VERSIONS)
        ]
        use_all(kept)
        return kept

    @property
    def shared_servers(self) -> list[Place]:
        """Return the servers that both load balancers reach."""
        return [server for server in self.servers if server.kind != "container"]

    # The machines

    def build(self) -> None:
        for number, machine in enumerate(self.machines):
            host = self.namespace(machine)
            # These are the defaults of Docker's and Proxmox's hosts, and the strictest check of source addresses.
            self.sh(host, "sysctl -qw net.bridge.bridge-nf-call-ip{,6}tables=1 net.ipv4.conf.all.rp_filter=1")
            if self.setup.bridge:
                self._add_bridge(number, machine)
            self.clients.append(Place("host", machine, host))
            self.add_server(_server("host", machine, host, self.own_addresses(machine), HOST_PORT))
            if self.setup.engine:
                self._add_engine(machine)
                self.add_container(machine, "first", 30 + number)
            if self.setup.routed:
                self.add_container(machine, "routed", 40 + number, routed=True)
            if self.setup.macvlan:
                self._add_macvlan(number, machine)
        if self.setup.mtu != 1_500:
            guests = [f"guest-{name}" for name in self.machines if self.setup.bridge]
            for name in ("switch", "client", "node-0", *self.machines, *guests):
                links = json.loads(self.sh(self.namespace(name), "ip -json link"))[1:]
                links.sort(key=lambda link: "master" not in link)
                lines = (f"ip link set {link['ifname']} mtu {self.setup.mtu}" for link in links)
                self.sh(self.namespace(name), "\n".join(lines))

    def _add_bridge(self, number: int, machine: str) -> None:
        """Move a machine's addresses to a bridge, and put a guest on that."""
        self.lab.store.owned.make(guest := f"{self.lab.prefix}-guest-{machine}")
        own, guests = self.own_addresses(machine), _both(PRIVATE, 120 + number)
        self.sh(
            self.namespace(machine),
            f"""ip link add {BRIDGE} address $(ip -br link show private | awk '{{print $3}}') up type bridge
            ip address flush dev private; ip link set private master {BRIDGE}
            ip address add {own[0]}/24 dev {BRIDGE}; ip address add {own[1]}/64 dev {BRIDGE} nodad
            ip link add guest master {BRIDGE} up type veth peer eth0 netns {guest}
            nft '{CONNECTION_TRACKING}'""",
        )
        self.sh(
            netns.path(guest),
            f"""sysctl -qw net.ipv6.conf.eth0.{{disable_ipv6,accept_dad}}=0; ip link set eth0 up
            ip address add {guests[0]}/24 dev eth0; ip address add {guests[1]}/64 dev eth0 nodad""",
        )
        self.clients.append(Place("guest", machine, netns.path(guest)))
        self.add_server(_server("guest", machine, netns.path(guest), guests, OWN_PORT))

    def _add_engine(self, machine: str) -> None:
        namespace, image = self.lab.topology.instance(machine).namespace, self.folder / "image"
        running = engines.running(
            self.setup.engine, namespace, self.folder / machine, self.setup.engine_system, [image], DOCKER_WITH_IPV6
        )
        image.mkdir(exist_ok=True)
        self.engines[machine] = self._stack.enter_context(running)
        shutil.copy(shutil.which("busybox") or "/bin/busybox", image)
        self.engines[machine].import_image(image, "small")

    def run_container(self, machine: str, name: str, options: str) -> Path:
        """Start a container that only keeps its network alive, and return its network namespace."""
        self.engines[machine].run(
            *f"run --detach --stop-signal KILL --name {name} --network {name} {options}".split(),
            *["--sysctl", "net.ipv6.conf.default.accept_dad=0", "small", "/busybox", "sleep", "9999"],
        )
        return self.container_namespace(machine, name)

    def container_namespace(self, machine: str, name: str) -> Path:
        pid = self.engines[machine].run("inspect", "--format", "{{.State.Pid}}", name).stdout.strip()
        return Path(f"/proc/{pid}/ns/net")

    def add_container(self, machine: str, name: str, net: int, routed: bool = False) -> None:
        """Create a network with NAT, and a container on it. Other load balancers reach a `routed` one directly."""
        subnets, own = [network(net, version) for version in VERSIONS], _both(net, 2)
        self.engines[machine].run(
            *f"network create --ipv6 --subnet {subnets[0]} --subnet {subnets[1]} {name}".split(),
            *f"--gateway {address(net, 1)} --gateway {address(net, 1, 6)}".split(),
        )
        published = "".join(f" --publish {PUBLISHED_PORT}:{INNER_PORT}/{protocol}" for protocol in ("tcp", "udp"))
        inside = self.run_container(machine, name, f"--ip {own[0]} --ip6 {own[1]}{'' if routed else published}")
        if not routed:
            self.clients.append(Place("container", machine, inside))
            listens = tuple((ip, INNER_PORT) for ip in own)
            hosts = tuple(self.own_addresses(machine))
            self.add_server(Place("published port", machine, inside, hosts, PUBLISHED_PORT, listens))
            self.add_server(_server("container", machine, inside, own, OWN_PORT))
            return
        for subnet, gateway, tool in zip(subnets, self.own_addresses(machine), ("iptables", "ip6tables"), strict=True):
            self.sh(self.namespace(machine), f"{tool} -I FORWARD -d {subnet} -j ACCEPT")
            for other in set(self.machines) - {machine}:
                self.sh(self.namespace(other), f"ip route add {subnet} via {gateway}")
        self.add_server(_server("routed container", machine, inside, own, OWN_PORT))

    def _add_macvlan(self, number: int, machine: str) -> None:
        """Start a container on a macvlan, and give the host the usual macvlan and routes of its own to reach it."""
        own, shim = _both(PRIVATE, 130 + number), _both(PRIVATE, 140 + number)
        subnets = " ".join(f"--subnet {network(PRIVATE, version)}" for version in VERSIONS)
        options = f"--driver macvlan --opt parent={self.private} --ipv6 {subnets}"
        self.engines[machine].run(*f"network create {options} lan".split())
        mac = f"02:00:00:00:01:0{number}"
        inside = self.run_container(machine, "lan", f"--ip {own[0]} --ip6 {own[1]} --mac-address {mac}")
        lines = [f"ip link add {SHIM} link {self.private} up type macvlan mode bridge"]
        # Otherwise its ARP requests could teach the neighbours its MAC address for the parent's IP address.
        lines.append(f"sysctl -qw net.ipv4.conf.{SHIM}.arp_announce=2")
        lines += [f"ip address add {ip} dev {SHIM}" for ip in shim] + [f"ip route add {ip} dev {SHIM}" for ip in own]
        self.sh(self.namespace(machine), "\n".join(lines))
        self.clients.append(Place("macvlan", machine, inside))
        self.add_server(_server("macvlan", machine, inside, own, OWN_PORT))

    # gale

    def _services(self) -> str:
        nodes = {place.addresses: f"n{place.addresses[0].replace('.', '-')}" for place in self.servers}
        text = "".join(
            f'[[node]]\nname = "{name}"\naddress = "{addresses[0]}"\naddress6 = "{addresses[1]}"\n'
            for addresses, name in nodes.items()
        )
        for place, port in self.ports.items():
            text += f'[[service]]\nname = "{place.name}"\nport = {port}\naddresses = {json.dumps(self.addresses)}\n'
            text += (
                f'protocols = ["tcp", "udp"]\nnodes = [{{ node = "{nodes[place.addresses]}", port = {place.port} }}]\n'
            )
        return text

    def _write_configuration(self, machine: str) -> None:
        state = self.lab.store.state(machine)
        sources = self.addresses if self.setup.one_arm else _both(PRIVATE, SOURCE_HOST)
        floating = f"[[floating_address]]\npublic = {json.dumps(self.addresses)}\nsource = {json.dumps(sources)}\n"
        self.lab.store.config(machine).write_text(f"""\
private_interface.net_interface_private = "{self.private}"
public_interface = {{ net_interface_public = "{self.public}", clients_port = false, hook = "{self.setup.hook}" }}
load_balancer_quorum.addresses = {json.dumps([self.own_addresses(name)[0] for name in self.machines])}
node_health = {{ checks_timeout = "3s", checks_before_routing = 1 }}
state.directory = "{state}"
api.socket = "{state}.sock"
{floating if self.setup.floating else ""}{self._services()}""")

    def start_gale(self) -> None:
        self.lab.may_start = True
        for machine in self.machines:
            self._write_configuration(machine)
            self.lab.start(machine)
        until(lambda: None if self._healthy_services() else "no service is served", 2 * STARTS_WITHIN_S, 0.5)

    def _healthy_services(self) -> set[str]:
        self.lab.check_running()
        services = Ctl.of(self.lab).json("service list", code=None)
        return {entry["name"] for entry in services if entry["routing"]} if isinstance(services, list) else set()

    def await_members(self, servers: Sequence[Place]) -> None:
        until(lambda: " ".join({place.name for place in servers} - self._healthy_services()) or None, 10, 0.5)

    def holder(self) -> str:
        return wait_for_holder(self.lab) if self.setup.floating else self.machines[0]

    def move(self) -> str:
        """Move the floating address to the other load balancer, and return that."""
        (target,) = helpers.others(self.lab, self.holder())
        Ctl.of(self.lab)("address move", self.addresses[0], self.own_addresses(target)[0])
        until(lambda: None if holder(self.lab) == target else f"{target} does not hold the address", 20, 0.2)
        return target

    def restart_gale(self) -> None:
        for machine in self.machines:
            self.lab.stop(machine)
            self.lab.start(machine)
            until(partial(self._not_ready, machine), STARTS_WITHIN_S, 0.2)

    def _not_ready(self, machine: str) -> str | None:
        answer = web_page(self.lab, machine, "/readyz")
        return None if answer.startswith("ready") else f"{machine}: {answer}"

    def remove_gale(self) -> None:
        for machine in self.machines:
            self.lab.stop(machine)
        for machine in self.machines:
            Faults(self.lab).detach(machine)


@contextmanager
def running_site(setup: Setup, prefix: str) -> Iterator[Site]:
    """Build the machines of a setup, with their containers and servers. gale does not run yet."""
    lab = _EmptyLab(prefix)
    lab.down()  # Remove anything that a killed run has left behind.
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        stack.callback(lab.down)
        lab.up(LabOptions(load_balancers=1 + setup.floating, nodes=1, ipv6=True, one_arm=setup.one_arm))
        site = Site(setup, lab, Path(folder), stack)
        site.build()
        yield site
