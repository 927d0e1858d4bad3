"""Defines the options of a lab, and generates the configuration files that follow from them. It does no I/O."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from gale.errors import ConfigError
from gale_lab.topology import CLIENTS_PORT, MTU, NODE_HTTP_PORT, Instance, NetworkLayout, Topology

MODES = ("l2", "l3", "l4")
TUNNELS = ("ipv4", "ipv6")
IPERF_PORT = 5200
IPERF = "iperf-"
IPERF_NODE = "node-0"  # One iperf3 test uses several connections, and they must all reach the same node.
MTU_MIN = 1280


@dataclass(frozen=True, slots=True)
class LabService:
    """A LabService is one service of a lab.

    `target_port` is the port on the nodes. It equals `port` in l2 and l3, where nodes get the client's packets
    unchanged.
    """

    name: str
    mode: str
    port: int
    target_port: int


@dataclass(frozen=True, slots=True)
class LabOptions:
    """LabOptions describes the lab to build. Its field names are stored in lab.json, so they must not change.

    Durations are written as in gale's configuration: "500ms", "5s", "5m".

    - `modes`: The lab has one service per mode, all on the same nodes. The first one has the clients' usual port.
    - `tunnel`: The outer IP version of l3's tunnel, "ipv4" or "ipv6".
    - `iperf`: Each mode gets one more service, which is served by iperf3 on node-0 only.
    - `flows`: The capacity of gale-lb's flow tables. 0 selects the default.
    - `learning_time`: How long a moved slot learns its connections in l2 and l3. It is shorter than gale's default, so
      that tests need not wait.
    - `members`: Only this many load balancers, the first ones, are in the configured list and are started. The machines
      of the others exist and wait to become members. None means all.
    - `agentless`: The nodes run no gale-node, so the load balancers check them actively.
    - `site`: The lab gets routers, firewalls and a strict switch (see site/). This implies `ipv6`.
    - `colocated`: This many load balancers, the first ones, also run a server and are listed as nodes of the l4
      service.
    - `prefer`: The load balancer that holds the floating address whenever it can.
    - `hook`: The value of `public_interface.hook`. gale would choose TC on a lab's veths, but the default here is
      "xdp", so that a lab runs the same programs as real network cards do. An empty one leaves the key out.

    The options for the network are explained at NetworkLayout in topology.py.
    """

    load_balancers: int = 3
    nodes: int = 3
    modes: tuple[str, ...] = ("l4",)
    tunnel: str = "ipv4"
    ipv6: bool = False
    udp: bool = False
    one_arm: bool = False
    subnets: bool = False
    virtual: bool = False
    routed: bool = False
    floating: bool = False
    prefer: str = ""
    iperf: bool = False
    far_mtu: int = 0
    nodes_mtu: int = MTU
    flows: int = 0
    learning_time: str = "3s"
    checks_before_routing: int = 3
    checks_timeout: str = "1s"
    black_list_after_fails: int = -1
    black_list_expiry: str = "60s"
    enforce_single_configuration: bool = False
    tls: bool = False
    members: int | None = None
    drain_timeout: str = "0s"
    wireguard: bool = False
    agentless: bool = False
    site: bool = False
    colocated: int = 0
    hook: str = "xdp"

    def __post_init__(self) -> None:
        """Raise ConfigError for a combination of options that cannot be built."""
        if self.site:
            object.__setattr__(self, "ipv6", True)
        if self.members is not None and not 1 <= self.members <= self.load_balancers:
            raise ConfigError(
                f"{self.members} members: a lab of {self.load_balancers} load balancers has 1 to all of them"
            )
        for mode in self.modes:
            if mode not in MODES or self.modes.count(mode) > 1:
                raise ConfigError(f"mode {mode!r}: write each of {', '.join(MODES)} at most once")
        if not 0 <= self.colocated <= (self.load_balancers if "l4" in self.modes else 0):
            raise ConfigError(f"{self.colocated} colocated servers: they need mode l4, and one load balancer each")
        if not self.modes:
            raise ConfigError(f"no mode: write at least one of {', '.join(MODES)}")
        if self.tunnel not in TUNNELS or (self.tunnel == "ipv6" and not self.ipv6):
            raise ConfigError(f"tunnel {self.tunnel!r}: write one of {', '.join(TUNNELS)}; the latter needs IPv6")
        if self.subnets and "l2" in self.modes:
            raise ConfigError("mode 'l2' with nodes behind a router: l2 only reaches nodes on the same link")
        if self.one_arm and self.layout().direct and not (self.virtual or self.floating):
            raise ConfigError(
                "modes l2 and l3 on one arm need virtual or floating addresses, because the nodes would otherwise"
                " take over the addresses that they report to"
            )
        if self.virtual + self.floating + self.routed > 1:
            raise ConfigError(
                "choose only one of virtual, floating and routed: clients use a virtual address for each load"
                " balancer, or one floating address, or one address that is routed to all"
            )
        if self.wireguard and ("l2" in self.modes or self.one_arm or self.subnets or self.floating):
            raise ConfigError(
                "wireguard: the private network has no MAC addresses, so leave out l2, one-arm, subnets and floating"
            )
        for mtu in (self.far_mtu or MTU, self.nodes_mtu):
            if not MTU_MIN <= mtu <= MTU:
                raise ConfigError(f"MTU {mtu}: choose a value from {MTU_MIN} (the minimum for IPv6) to {MTU}")

    def layout(self) -> NetworkLayout:
        direct = any(mode != "l4" for mode in self.modes)
        return NetworkLayout(
            self.ipv6,
            direct,
            self.one_arm,
            self.subnets,
            self.virtual,
            self.routed,
            self.floating,
            self.far_mtu,
            self.nodes_mtu,
            self.wireguard,
            self.site,
            self.hook == "xdp",
        )

    def topology(self, prefix: str) -> Topology:
        return Topology(prefix, self.load_balancers, self.nodes, self.layout())

    def as_dict(self) -> dict[str, object]:
        return asdict(self)

    @classmethod
    def from_dict(cls, record: Mapping[str, Any]) -> "LabOptions":
        return cls(**{**record, "modes": tuple(record["modes"])})

    @property
    def protocols(self) -> tuple[str, ...]:
        return ("tcp", "udp") if self.udp else ("tcp",)

    @property
    def services(self) -> tuple[LabService, ...]:
        """Return all services of the lab. The first one is configured in the [forwarding] table."""
        web = [_web(mode, first=mode == self.modes[0]) for mode in self.modes]
        return (*web, *(_iperf(mode) for mode in self.modes if self.iperf))

    def service(self, mode: str) -> LabService:
        """Return the HTTP service that uses this mode."""
        return next(service for service in self.services if service.mode == mode)


def server_arguments(options: LabOptions) -> list[str]:
    """Return the command-line arguments for the HTTP server of a node."""
    ports = {service.target_port for service in options.services if not service.name.startswith(IPERF)}
    arguments = []
    for port in sorted({NODE_HTTP_PORT, *ports}):
        arguments += ["--port", str(port)]
    if options.udp:
        arguments.append("--udp")
    if options.ipv6:
        arguments.append("--ipv6")
    return arguments


def iperf_ports(options: LabOptions) -> dict[str, int]:
    """Return the port that iperf3 listens on for each iperf service, by the service's name."""
    return {service.name: service.target_port for service in options.services if service.name.startswith(IPERF)}


def _web(mode: str, *, first: bool) -> LabService:
    port = CLIENTS_PORT if first else CLIENTS_PORT + int(mode[1:])
    return LabService("default" if first else mode, mode, port, NODE_HTTP_PORT if mode == "l4" else port)


def _iperf(mode: str) -> LabService:
    port = IPERF_PORT + int(mode[1:])
    return LabService(f"{IPERF}{mode}", mode, port, port)


WEB = """
[web]
address = "private"
"""
"""Load balancers and nodes serve their status pages on the private network, which is safe inside a lab."""


def lb_toml(topology: Topology, options: LabOptions, state_directory: Path, members: Sequence[Instance] = ()) -> str:
    """Return the configuration file of a load balancer. Those of one lab differ only in their state directories.

    `members` is the configured list of load balancers. By default it follows from `options.members`.
    """
    quorum = _addresses(members or topology.lbs[: options.members])
    first, *more = options.services
    flows = f"flows = {options.flows}\n" if options.flows else ""
    hook = f'hook = "{options.hook}"\n' if options.hook else ""  # Releases before 0.5.0 do not know the key.
    services = "".join(_service_toml(topology, options, service) for service in more)
    return f"""\
[private_interface]
net_interface_private = "private"

[public_interface]
clients_port = {first.port}
net_interface_public = "{topology.layout.front}"
{hook}{_virtual(topology, "virtual_addresses")}{ROUTED if topology.layout.routed else ""}
[node_health]
checks_before_routing = {options.checks_before_routing}
checks_timeout = "{options.checks_timeout}"
black_list_after_fails = {options.black_list_after_fails}
black_list_expiry = "{options.black_list_expiry}"

[load_balancer_quorum]
enforce_single_configuration = {str(options.enforce_single_configuration).lower()}
addresses = [
{quorum}
]

[forwarding]
{_forwarding(options, first)}{flows}learning_time = "{options.learning_time}"
{services}{_floating(topology, options.prefer)}{_nodes(topology) if options.agentless else ""}\
{_colocated(topology, options)}
[state]
directory = "{state_directory}"

[api]
socket = "{state_directory}.sock"
{WEB}"""


def _service_toml(topology: Topology, options: LabOptions, service: LabService) -> str:
    head = f'\n[[service]]\nname = "{service.name}"\nport = {service.port}\n'
    return head + _forwarding(options, service) + _virtual(topology, "addresses")


def _forwarding(options: LabOptions, service: LabService) -> str:
    """Return a service's forwarding keys. Apart from the mode, keys that would have their default are left out."""
    lines = [f'mode = "{service.mode}"']
    if service.target_port != service.port:
        lines.append(f"target_port = {service.target_port}")
    if options.udp:
        lines.append('protocols = ["tcp", "udp"]')
    if service.mode == "l3" and options.tunnel != "ipv4":
        lines.append(f'tunnel = "{options.tunnel}"')
    return "\n".join(lines) + "\n"


def _virtual(topology: Topology, key: str) -> str:
    """Return the line that sets `key` to the clients' addresses.

    It is empty if the addresses are floating or routed, or if they are just the load balancers' own IPv4 addresses.
    """
    if topology.layout.floating or topology.layout.routed or not (topology.layout.virtual or topology.layout.ipv6):
        return ""
    return f"{key} = {_list([address for lb in topology.lbs for _, address in lb.serves])}\n"


ROUTED = 'announce = "route"\n'


def _floating(topology: Topology, prefer: str) -> str:
    """Return the [[floating_address]] tables of a lab with a floating or routed address."""
    if topology.layout.routed:
        sources = [f"source = {_list(topology.source(number))}\n" for number in range(len(topology.lbs))]
        clients_use = f"public = {_list([address for _, address in topology.lbs[0].serves])}\n"
        return f"\n[[floating_address]]\n{clients_use}" + "\n[[floating_address]]\n".join(sources)
    if not topology.layout.floating:
        return ""
    public = [address for _, address in topology.lbs[0].serves]
    preferred = f'prefer = "{topology.instance(prefer).private}"\n' if prefer else ""
    return f"\n[[floating_address]]\npublic = {_list(public)}\nsource = {_list(topology.sources)}\n{preferred}"


def _nodes(topology: Topology) -> str:
    """Return the [[node]] tables that list the nodes of an agentless lab."""
    return "".join(
        f'\n[[node]]\nname = "{node.name}"\naddress = "{node.private}"\n'
        + (f'address6 = "{node.address("private", 6)}"\n' if topology.layout.ipv6 else "")
        for node in topology.node_instances
    )


def _colocated(topology: Topology, options: LabOptions) -> str:
    """Return the [[node]] tables for the load balancers that also run a server."""
    return "".join(
        f'\n[[node]]\nname = "{lb.name}"\naddress = "{lb.private}"\nservices = ["{options.service("l4").name}"]\n'
        + (f'address6 = "{lb.address("private", 6)}"\n' if options.ipv6 else "")
        for lb in topology.lbs[: options.colocated]
    )


def node_toml(topology: Topology, options: LabOptions, name: str, members: Sequence[Instance] = ()) -> str:
    """Return the configuration file of a node. `members` are the load balancers that it reports to."""
    addresses = _addresses(members or topology.lbs[: options.members])
    names = [service.name for service in options.services if not service.name.startswith(IPERF)]
    services = "" if name == IPERF_NODE or not options.iperf else f"services = {_list(names)}\n"
    return f"""\
[load_balancer]
addresses = [
{addresses}
]

[node]
name = "{name}"
drain_timeout = "{options.drain_timeout}"
{services}{WEB}"""


def _addresses(lbs: Sequence[Instance]) -> str:
    return "\n".join(f'    {{ ip = "{lb.private}" }},' for lb in lbs)


def _list(words: Sequence[str]) -> str:
    quoted = ", ".join(f'"{word}"' for word in words)
    return f"[{quoted}]"
