"""Defines the keys and rules of one [[node]] entry in lb.toml.

Such a listed node runs no gale-node, so the load balancers send health checks to it. gale/core/state/listed_nodes.py
applies the entries to the replicated state.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import ClassVar

from gale.core.config.check import TCP, Check
from gale.core.config.hostnames import host_name
from gale.core.config.keys import (
    Form,
    boolean,
    identifier,
    key,
    list_of,
    node_address,
    node_address6,
    node_name,
    number,
    require,
    table,
    to_table,
)
from gale.core.text.names import is_name
from gale.core.versions import IP_VERSIONS_SINCE

PORT_ELSEWHERE = (
    "a node has no port of its own: set forwarding.target_port, or target_port in a [[service]]. If the nodes' ports"
    ' differ, list them there as nodes = ["10.0.0.5:8080"]'
)


def _address(value: object) -> str:
    if isinstance(value, str) and re.fullmatch(r"([^:]+|\[.*\]):[0-9]+", value):
        raise ValueError(f"write the address alone, because {PORT_ELSEWHERE}")
    if isinstance(value, str) and ":" in value:
        return node_address6(value)
    if isinstance(value, str) and re.fullmatch(r"[\w.-]*[A-Za-z][\w.-]*", value):
        raise ValueError('not an IPv4 address; write e.g. "192.168.1.2", or use the key hostname for a name')
    return node_address(value)


@dataclass(frozen=True, slots=True)
class ListedNode:
    """A ListedNode is a [[node]] entry, or a server that a service lists only by its address."""

    ADVICE: ClassVar[Mapping[str, str]] = {
        **dict.fromkeys(("port", "ports", "target_port"), PORT_ELSEWHERE),
        **dict.fromkeys(("max_connections", "maxconn"), "set max_connections in a [[service]], or in one of its nodes"),
    }

    name: str = key(node_name, "")
    """The name must be unique in the cluster.

    Default: the node's address or host name.
    """
    address: str = key(
        _address, "", forms=(Form(IP_VERSIONS_SINCE, "nodes with only IPv6", lambda node: ":" in node.address),)
    )
    """This is the node's IPv4 address, or its IPv6 address if it has no other. Leave it and `hostname` out to give a
    node with gale-node a second check, from the load balancers. Both checks must then pass.
    """
    weight: int = key(number(1, 1_000), 1)
    """This is the node's share of new flows, from 1 to 1000."""
    services: tuple[str, ...] = key(list_of(identifier, 64), ())
    """The node serves only the services with these names.

    Default: all services.
    """
    check: Check | None = key(table(Check), None)
    """This is the node's [check](#check-keys). If it has no port or has `drain_status`, gale runs it for each of the
    node's members, which fail separately. Any other check fails the whole node. Only failures of the whole node count
    towards an automatic ban.

    Default: `node_health.check`.
    """
    address6: str = key(node_address6, "")
    """This is the node's IPv6 address, if `address` is an IPv4 address. A node with both is checked over IPv4.

    In `l4`, a client reaches only members with its own IP version. Weights, priorities, round robin and `fail_open`
    count within each version, so an IPv6 backup takes over when the IPv6 members fail. In `l2` and `l3`, a client
    reaches members of either version, but in `l3` one with only IPv6 needs `tunnel = "ipv6"`.
    """
    backup: bool = key(boolean, False)
    """With `true`, the node is a [backup](docs/SERVICES.md#backup-members) in its services."""
    named_only: bool = False  # It takes part only in services that list it in their `nodes`.
    hostname: str = key(host_name, "", since=(0, 5))
    """Each address of this host name becomes a node, with a name such as `db-10.0.0.5` or `db-fd00--5`. The key
    replaces `address` and `address6`, and the following holds for `"dns+HOST"` in a service too. A drain or ban of such
    a node lasts even if its address leaves DNS and returns.

    In `l4`, gale uses the records of the IP versions that the service's addresses have. In `l3` it uses those of the
    tunnel's version, and an IPv6 tunnel falls back to A records. In `l2` it uses the A records, or else the AAAA
    records. A machine with both kinds can be two members. gale ignores loopback, link-local, multicast, reserved and
    floating addresses with a warning, and in `l2` and `l3` also those of the load balancers.

    The leader reads `/etc/hosts`, and then asks DNS as `/etc/resolv.conf` says. The environment variables `GALE_HOSTS`
    and `GALE_RESOLV_CONF` name other files. It uses neither SRV records nor `/etc/nsswitch.conf`. It looks a name up
    again when its TTL ends, which counts as at least a second and at most an hour, when a server fails a check, and
    when you reload any gale-lb.

    Without a quorum, each load balancer looks the name up itself. Debian's `/etc/hosts` lists the machine's own name at
    127.0.1.1, so list such a name at its real address unless DNS knows it.

    If the name disappears, its addresses stay for 10 minutes, and the servers then drain. If each reply has only some
    of the addresses, gale uses all that it has seen recently, and an old one can stay for three TTLs.

    `gale-lb --check` does not look a name up. Changes of addresses are events and are part of a backup, but
    `config history` and `config export` show only the name.
    """

    @property
    def agentless(self) -> bool:
        """Return whether the entry describes servers, and does not just add a check to a node with gale-node."""
        return bool(self.address or self.hostname)

    @property
    def member_check(self) -> Check | None:
        """Return the node's check if it decides on each member separately, or None if it decides on the whole node.

        A check without a port runs at the port of each of the node's members. A check with `drain_status` also counts
        per member, because a check can drain only members.
        """
        check = self.check or TCP
        return check if self.address and (check.needs_port or check.drain_status) else None

    def validated(self) -> "ListedNode":
        require(":" not in self.name or self.name == self.address, "name", self.name, "is not this node's address")
        if self.hostname:
            for name, value in (("address", self.address), ("address6", self.address6)):
                require(not value, name, value, "with hostname, the addresses come from DNS: leave one of them out")
            rule = "missing: this host name is not a valid name for a node, so the entry needs one of its own"
            require(self.name or is_name(self.hostname), "name", None, rule)
            return replace(self, name=self.name or self.hostname)
        if ":" in self.address or not (self.address or self.check):
            rule = "is for a node that has an IPv4 address too: a node with only IPv6 has that in the key address"
            require(not self.address6, "address6", self.address6, rule)
        if not self.address:
            rule = "write the node's address; only a node with gale-node needs none, and has a name and a check"
            require(self.name and self.check, "address", None, f"missing: {rule}")
            rule = "a node with gale-node sets this in its node.toml: remove it, or add the address if it has none"
            for name, value in to_table(self).items():
                require(name in ("name", "check"), name, value, rule)
        return replace(self, name=self.name or self.address)

    def __str__(self) -> str:
        """Describe the node for `gale-ctl config`."""
        if not self.agentless:
            return f"with gale-node; check {self.check}"
        addresses = " ".join(filter(None, (self.hostname, self.address, self.address6)))
        weight = f"{self.weight}, backup" if self.backup else str(self.weight)
        return f"{addresses}; weight {weight}; services {','.join(self.services) or 'all'}; check {self.check or TCP}"
