"""Makes a site's switch strict: it forgets MAC addresses quickly, drops invalid sources and counts ARP frames."""

import json
from dataclasses import dataclass, fields

from gale_lab.processes import namespace_command, run_command
from gale_lab.topology import Topology

MAC_AGEING_S = 3
ARP_PER_S = 15  # A switch with ARP inspection disables a port that sends more than this.


@dataclass(frozen=True, slots=True)
class PortCounters:
    """PortCounters counts the frames that the machine at one switch port has sent."""

    arp: int
    arp_over_limit: int
    invalid_source: int


def build(topology: Topology) -> None:
    ageing = [f"link set dev {name} type bridge ageing_time {MAC_AGEING_S * 100}\n" for name in topology.segments]
    run_command(namespace_command(topology.switch_namespace, ["ip", "-batch", "-"]), "".join(ageing))
    run_command(
        namespace_command(topology.switch_namespace, ["nft", "-f", "-"]), "".join(map(_rules, _ports(topology)))
    )


def counters(topology: Topology) -> dict[str, PortCounters]:
    """Return the counters of every switch port, by the port's name, such as "lb-0-pub"."""
    listed = json.loads(
        run_command(namespace_command(topology.switch_namespace, ["nft", "--json", "list", "counters"]))
    )
    frames = {
        entry["counter"]["name"]: entry["counter"]["packets"] for entry in listed["nftables"] if "counter" in entry
    }
    return {
        port: PortCounters(*(frames[f"{port}.{field.name}"] for field in fields(PortCounters)))
        for port in _ports(topology)
    }


def _ports(topology: Topology) -> list[str]:
    ports = (topology.port(instance, link.interface) for instance in topology.instances for link in instance.links)
    return list(dict.fromkeys(ports))


def _rules(port: str) -> str:
    return f"""\
table netdev site {{
    counter {port}.arp {{ }}
    counter {port}.arp_over_limit {{ }}
    counter {port}.invalid_source {{ }}
    chain {port} {{
        type filter hook ingress device "{port}" priority filter;
        ether saddr 00:00:00:00:00:00 counter name "{port}.invalid_source" drop
        ether saddr & 01:00:00:00:00:00 != 00:00:00:00:00:00 counter name "{port}.invalid_source" drop
        ether type arp counter name "{port}.arp"
        ether type arp limit rate over {ARP_PER_S}/second burst {ARP_PER_S} packets counter name "{port}.arp_over_limit"
    }}
}}
"""
