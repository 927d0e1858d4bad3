"""Generates the nftables rules of a site's firewalls. They allow only SSH and the ports in docs/NETWORKS.md."""

from collections.abc import Iterable

from gale_lab import wireguard
from gale_lab.options import LabOptions
from gale_lab.topology import API_PORT, OPERATOR_ADDRESS, Topology

IP = {4: "ip", 6: "ip6"}


def load_balancer_ruleset(topology: Topology, options: LabOptions) -> str:
    lbs = [lb.private for lb in topology.lbs]
    nodes = [node.private for node in topology.node_instances]
    return _ruleset(
        options,
        "tcp dport 22",
        _ports(options, (service.port for service in options.services)),
        f"ip saddr {_set(nodes)} tcp dport 7070",
        f"ip saddr {_set(lbs)} meta l4proto {{ tcp, udp }} th dport 9090",
        f"ip saddr {_set([*lbs, OPERATOR_ADDRESS])} tcp dport {API_PORT}",
        f"ip saddr {OPERATOR_ADDRESS} tcp dport 5556",
        *(_server_rules(topology, options) if options.colocated else ()),
    )


def node_ruleset(topology: Topology, options: LabOptions) -> str:
    return _ruleset(options, *_server_rules(topology, options))


def _server_rules(topology: Topology, options: LabOptions) -> list[str]:
    """Return the matches for the traffic that a machine with a server must accept."""
    layout = topology.layout
    sources = len(topology.lbs) if layout.routed else int(layout.floating)
    direct = [service.port for service in options.services if service.mode != "l4"]
    allowed = [f"ip saddr {OPERATOR_ADDRESS} tcp dport 5557"]
    for position, version in enumerate(layout.versions):
        own = [lb.address("private", version) for lb in topology.lbs]
        floating = [topology.source(number)[position] for number in range(sources)]
        from_lbs = f"{IP[version]} saddr {_set([*own, *floating])}"
        allowed.append(f"{from_lbs} {_ports(options, (service.target_port for service in options.services))}")
        if "l3" in options.modes:
            allowed.append(f"{from_lbs} meta l4proto {{ 4, 41 }}")
        if direct:
            served = _set(dict(lb.serves)[version] for lb in topology.lbs)
            allowed.append(f"{IP[version]} daddr {served} {_ports(options, direct)}")
    return allowed


def _ruleset(options: LabOptions, *allowed: str) -> str:
    """Return a ruleset that accepts the `allowed` matches, established connections and essential ICMP."""
    tunnels = [f"udp dport {wireguard.PORT}"] if options.wireguard else []
    rules = "\n".join(f"        {match} accept" for match in (*allowed, *tunnels))
    return f"""\
table inet site {{
    chain input {{
        type filter hook input priority filter; policy drop;
        iifname "lo" accept
        ct state established,related accept
        icmp type {{ destination-unreachable, time-exceeded, parameter-problem }} accept
        icmpv6 type {{ destination-unreachable, packet-too-big, time-exceeded, parameter-problem }} accept
        icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert, mld-listener-query }} accept
{rules}
        counter comment "dropped"
    }}
    chain forward {{
        type filter hook forward priority filter; policy drop;
    }}
}}
"""


def _ports(options: LabOptions, ports: Iterable[int]) -> str:
    return f"meta l4proto {_set(options.protocols)} th dport {_set(ports)}"


def _set(values: Iterable[object]) -> str:
    """Format values as an nftables set, without duplicates."""
    return f"{{ {', '.join(dict.fromkeys(map(str, values)))} }}"
