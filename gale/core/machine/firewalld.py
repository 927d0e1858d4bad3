"""Finds the ports that firewalld keeps closed, from what firewall-cmd prints. In doubt, a port counts as open.

Only zones are read, and not firewalld's policies.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from ipaddress import ip_address, ip_network

Port = tuple[int, str]
"""A Port is a number and "tcp" or "udp"."""


def closed_ports(
    wanted: Iterable[Port], zone: str, all_zones: str, describe: Callable[[str], str], peers: Sequence[str] = ()
) -> list[str]:
    """Return the wanted ports, such as "9090/udp", that neither this zone nor a zone for certain sources opens.

    `all_zones` is the output of --list-all-zones, and `describe` returns that of --info-service for a service's name.
    `peers` has the known addresses of the load balancers.
    """
    blocks = re.split(r"\n(?=\S)", all_zones)
    text = "\n".join(block for block in blocks if block.split()[:1] == [zone] or _may_apply_to(peers, block))
    rules = re.findall(r"(?m)^\s*rule .* accept\b", text)
    if not text or "ACCEPT" in _values("target", text) or any(not re.search("port=|name=|value=", r) for r in rules):
        return []
    accepted = " ".join(rules)
    services = {*_values("services", text), *re.findall(r'service name="(.+?)"', accepted)}
    descriptions = [describe(service) for service in services]
    text = "\n".join([text, *descriptions])
    if not all(descriptions) or _values("includes", text):
        return []
    ports = " ".join(_values("ports", text)) + accepted.replace('" protocol="', "/")
    ranges = re.findall(r"(\d+)(?:-(\d+))?/(tcp|udp)", ports)
    return [
        f"{number}/{protocol}"
        for number, protocol in sorted(set(wanted))
        if protocol not in (*_values("protocols", text), *re.findall(r'value="(\w+)"', accepted))
        and not any(kind == protocol and int(low) <= number <= int(high or low) for low, high, kind in ranges)
    ]


def _may_apply_to(peers: Sequence[str], zone: str) -> bool:
    """Return whether a zone's sources may include load balancers. A trusted subnet of containers does not."""
    try:
        networks = [ip_network(source, strict=False) for source in _values("sources", zone)]
        return any(
            not peers or net.num_addresses == 1 or any(ip_address(ip) in net for ip in peers) for net in networks
        )
    except ValueError:  # A source can also be an IP set or a MAC address.
        return True


def _values(key: str, text: str) -> list[str]:
    return " ".join(re.findall(rf"(?m)^ +{key}:(.*)", text)).split()
