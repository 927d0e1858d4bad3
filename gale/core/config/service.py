"""Defines services, members and floating addresses: their keys, and the rules within one entry.

keys.py explains how keys are declared, and validation.py has the rules between entries.
"""

import json
import re
from bisect import bisect
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from hashlib import sha256
from itertools import pairwise
from typing import NamedTuple

from gale.core.config.address_ranges import RANGES_MAX, address_range, bounds, extent
from gale.core.config.check import TCP, Check
from gale.core.config.hostnames import DNS_PREFIX, host_name
from gale.core.config.keys import (
    Form,
    boolean,
    duration,
    duration_text,
    from_table,
    identifier,
    ipv4_address,
    key,
    list_of,
    node_address,
    node_name,
    number,
    one_of,
    port_number,
    read_key,
    require,
    service_address,
    string,
    table,
    texts,
    to_table,
)
from gale.core.config.limits import (
    REFUSE,
    REPORT,
    Limits,
    client_network,
    connection_limit,
    exempt_networks,
    rate_of,
    read_rate,
)
from gale.core.config.networks import EVERYBODY, AccessList, allowed_networks, networks, summary
from gale.core.config.ports import PORT_MAX, merged, port_range, span
from gale.core.config.server_names import WILDCARD, read_server_names
from gale.core.text.host_port import with_port
from gale.core.versions import CHOICES_SINCE, HOSTNAMES_SINCE, IP_VERSIONS_SINCE

NODES_MAX = 1_000  # One service may list this many nodes.
OWN = "own"  # In `addresses`, this stands for each load balancer's own addresses.
KEEP, RESET, STAY = "keep", "reset", "stay"  # values of `on_failure` and `on_recovery`
PRIORITY_MAX = 1_000
# At 1,000 ticks a second, this is just below half of the range of a flow's 32-bit timestamp.
IDLE_TIMEOUT_MAX_MS = 24 * 86_400_000
read_check = table(Check)


def _addresses(value: object) -> tuple[str, ...]:
    return (OWN,) if value == [OWN] else list_of(service_address)(value)


def is_address(node: str) -> bool:
    """Return whether a member's node is an address of either IP version, and not a name."""
    return ":" in node or re.fullmatch(r"[0-9]+(\.[0-9]+){3}", node) is not None


def split_port(text: str) -> tuple[str, str | None]:
    """Undo `with_port`. The port is None if there is none, and neither part is validated."""
    if bracketed := re.fullmatch(r"\[([^]]*:[^]]*:[^]]*)\](?::(.*))?", text):
        return bracketed[1], bracketed[2]
    host, _, port = text.partition(":")
    return (host, port) if text.count(":") == 1 else (text, None)


@lru_cache(maxsize=1_024)
def _node_name(text: str) -> str:
    if text.startswith(DNS_PREFIX):
        return DNS_PREFIX + host_name(text.removeprefix(DNS_PREFIX))
    return node_address(text) if is_address(text) and ":" not in text else node_name(text)


@dataclass(frozen=True, slots=True)
class Member:
    """A Member is a node's part in one service."""

    node: str = key(
        lambda value: _node_name(string(value)),
        forms=(
            Form(HOSTNAMES_SINCE, "host names", lambda member: member.node.startswith(DNS_PREFIX)),
            Form(IP_VERSIONS_SINCE, "nodes with only IPv6", lambda member: ":" in member.node),
        ),
    )
    """This is a node's name, a server's address, or `"dns+HOST"` for all addresses of a [host name](#nodehostname). A
    word without `dns+` is never looked up.
    """
    port: int = key(port_number, 0)
    """The member has this port of its own. That needs mode `l4`, and a service without `ports`.

    Default: the service's `target_port`.
    """
    weight: int = key(number(1, 1_000), 0)
    """This is the member's share of new flows, from 1 to 1000. `gale-ctl node weight` overrides it.

    Default: the node's weight.
    """
    backup: bool = key(boolean, False)
    """A backup is checked like any other member, but gets new flows only while no regular member is healthy.
    Unless it serves already, it waits for their first checks, and six seconds for a gale-node or a name lookup.

    Default: the node's setting.
    """
    check: Check | None = key(read_check, None)
    """This [check](#check-keys) replaces the service's check for this member."""
    drain: bool = key(boolean, False)
    """With `true`, the member gets no new flows, while its open ones continue."""
    priority: int = key(number(0, PRIORITY_MAX), 0, since=(0, 5))
    """The healthy members with the lowest number, from 0 to 1000, get all new flows and share them by weight. Any
    number other than 0 makes the member a backup. `gale-ctl member add --priority 2` changes the order at run time.

    Default: `0`, or `1` for a backup.
    """
    max_connections: int = key(connection_limit, 0, since=(0, 9))
    """This member has [at most this many open connections](docs/LIMITS.md#protecting-servers).

    Default: the service's `max_connections`.
    """

    @property
    def name(self) -> str:
        return with_port(self.node, self.port)

    def __str__(self) -> str:
        return self.text()

    def text(self, unredacted: bool = False) -> str:
        """Describe the member for hashes and differences. See Check.text for `unredacted`."""
        weight = self.weight and f"weight {self.weight}"
        check = self.check and f"check {check_text(self.check, unredacted)}"
        priority = self.priority and f"priority {self.priority}"
        limit = self.max_connections and f"max_connections {self.max_connections}"
        words = self.name or "[]", weight, self.backup and "backup", priority, self.drain and "drain", limit, check
        return " ".join(str(word) for word in words if word)


NO_MEMBERS = (Member(""),)  # This stands for `nodes = []`, because an empty tuple stands for a service without the key.


def read_member(written: object) -> Member:
    """Read a member, which is written as a table, as "NODE" or as "NODE:PORT".

    In a table, `hostname = "HOST"` is another way to write `node = "dns+HOST"`.
    """
    if isinstance(written, dict) and "hostname" in written:
        require("node" not in written, "hostname", written["hostname"], "write either node or hostname")
        others = {name: value for name, value in written.items() if name != "hostname"}
        written = {"node": DNS_PREFIX + read_key("hostname", host_name, written["hostname"]), **others}
    if not isinstance(written, str):
        return from_table(Member, written)
    node, port = split_port(written)
    if port is not None and not (re.fullmatch(r"[0-9]{1,5}", port) and 1 <= int(port) <= PORT_MAX):
        raise ValueError(
            'write a node\'s name or address, and a port if it has its own, e.g. "10.0.0.5:8080" or "[fd00::5]:8080"'
        )
    return Member(_node_name(node), int(port or 0))


def _read_members(written: object) -> tuple[Member, ...]:
    return list_of(read_member, NODES_MAX)(written) or NO_MEMBERS


def _read_more_members(written: object) -> tuple[Member, ...]:
    return list_of(read_member, NODES_MAX)(written)


def _read_node_names(written: object) -> tuple[str, ...]:
    return tuple(sorted(set(list_of(lambda value: _node_name(string(value)), NODES_MAX)(written))))


def _write_members(members: tuple[Member, ...]) -> list[object]:
    return [
        member.name if member == Member(member.node, member.port) else to_table(member)
        for member in members
        if member.node
    ]


class MemberCheck(NamedTuple):
    """A MemberCheck is a check with its port filled in, and the key under which its votes are stored."""

    check: Check
    key: str  # Equal checks have the same key.


@lru_cache(maxsize=1 << 14)
def _check_on_port(check: Check, port: int) -> MemberCheck:
    check = check.on(port)
    return MemberCheck(check, _digest(check))


@lru_cache(maxsize=1 << 14)
def _check_with_host(check: Check, host: str) -> Check:
    return replace(check, host=host)


def _digest(check: Check) -> str:
    return sha256(json.dumps(to_table(check), sort_keys=True).encode()).hexdigest()[:12]


@lru_cache(maxsize=1_024)
def check_text(check: Check, unredacted: bool = False) -> str:
    """Return a check for hashes and differences. The digest stands for its secrets. See Check.text for `unredacted`."""
    return f"{check.text(unredacted)} #{_digest(check)}"


@dataclass(frozen=True)
class Service:
    """A Service is a set of addresses and ports that clients connect to, and the members that serve them."""

    name: str = key(identifier)
    """The name must be unique in the cluster."""
    port: int = key(port_number, 0)
    """Clients connect to this port.

    Required, unless there are `ports`.
    """
    target_port: int = key(port_number, 0)
    """The nodes listen on this port. It applies only to `port`, and only mode `l4` can change the port.

    Default: the same as `port`.
    """
    # If this is empty, each load balancer serves at its own public IPv4 addresses.
    addresses: tuple[str, ...] = key(_addresses, ())
    """Clients connect to these addresses. `["own"]` means each load balancer's own IPv4 addresses on the public
    interface, and follows their changes. In mode `l4`, an IPv6 address needs members and load balancers with IPv6 on
    the private network.

    Default: the floating addresses of the service's owner, or else those of `lb.toml`, or else the own addresses.
    """
    protocols: tuple[str, ...] = key(list_of(string), ("tcp",))
    """This is a list with `"tcp"`, `"udp"` or both.

    A UDP request may get any number of answers, but they must come from the port that was asked. Most TFTP servers
    answer from another one, and dnsmasq needs `--tftp-single-port`.
    """
    mode: str = key(one_of("l2", "l3", "l4"), "l4")
    """The [mode](docs/CONCEPTS.md#modes) is `"l2"`, `"l3"` or `"l4"`."""
    tunnel: str = key(one_of("ipv4", "ipv6"), "ipv4")
    """The tunnel of mode `l3` uses `"ipv4"` or `"ipv6"`. With `"ipv6"`, a node without such an address gets an IPv4
    tunnel.
    """
    affinity: str = key(one_of("none", "client"), "none", since=(0, 3))
    """With `"client"`, gale hashes only the client's address, so all its connections to this service reach one node.
    With few clients, the nodes get unequal shares. A QUIC client that changes its address can still lose its
    connection. Changing this key affects open connections like a change of `mode`.

    In mode `l4`, a client stays with the member that has its open connections. So a proxy whose connections always
    overlap moves only in a drain, which ignores those opened after its first ten seconds. A second FTP session then
    breaks when the first one ends. A backup gets no new connections once a better member serves. gale remembers 262,144
    clients, and 15 connections of each.

    In `l2` and `l3`, new connections always follow the hash, so a change of members can break FTP sessions.
    """
    slow_start_ms: int = key(duration, 0, since=(0, 3))
    """A node that has just become healthy reaches its full share after this time, from `"1s"` to `"1h"`. Its share
    grows in ten steps, which all load balancers take together. Nodes that all start at once still get all of the
    traffic between them. In modes `l2` and `l3`, each step moves slots.

    Default: `"0s"`, which is off.
    """
    ports: tuple[str, ...] = key(list_of(port_range), (), since=(0, 3))
    """The service also listens on these ports and ranges, such as `[21, "10000-10100"]`. gale forwards each to the same
    port on the node. If the service has no `port`, its nodes are checked at the lowest of these.

    FTP must use passive mode within the range. In `l4`, the server must also announce the service's address, for
    clients without EPSV. In vsftpd, set `pasv_min_port`, `pasv_max_port` and `pasv_address`.

    For SIP with RTP, keep the media ports within the range. In `l4`, also put the service's address into the SDP, and
    send media back to where they come from (symmetric RTP).

    A refused connection to a port of a range ejects no member. It is retried once, or with `affinity` not at all.
    """
    nodes: tuple[Member, ...] = key(_read_members, (), since=(0, 4), write=_write_members)
    """These are the service's [members](#member-keys), and `[]` means none. A server that you give by its address
    serves only the services that list it. Give a node that runs gale-node by its name.

    A new member gets flows once it has passed a check. It gets them at once if it has no check or port of its own, and
    the service has no other member.

    Default: every node that serves the service, including those that join later. For a service from `gale-ctl apply`,
    these are its owner's `[[node]]` entries, if it has any.
    """
    check: Check | None = key(read_check, None, since=(0, 4))
    """This is the [check](#check-keys) of each member.

    Default: the node's check, or else a TCP connection. A service with only UDP has no default for servers without
    gale-node, and is refused without a check.
    """
    balance: str = key(one_of("hash", "least_connections", added={"round_robin": (0, 5)}), "hash", since=(0, 4))
    """gale chooses a member by `"hash"`, `"round_robin"` or `"least_connections"`. The last two need mode `l4`, and
    exclude `affinity`.

    For round robin, each load balancer has one rotation for each service and IP version, which all clients share. So
    one application's connections are spread exactly only if no others open between them. `gale-ctl explain` shows which
    member is next.

    For least connections, each load balancer counts the flows in its own table, for up to 65,536 members. It compares a
    random sample of the members for each new flow.
    """
    proxy_protocol: bool = key(boolean, False, since=(0, 4))
    """With `true`, TCP connections in `l4` begin with a [PROXY header](docs/SERVICES.md#seeing-the-clients-address).

    Checks of that port with `http`, `tls`, `protocol` or `steps` send a header too, also from gale-node. In version 2
    it is a `LOCAL` header, and in version 1 it has the addresses of the check's own connection. A plain `tcp` check
    sends none.

    If a busy server drops the header, gale-lb resends it once a second. Only this part needs a running gale-lb.

    A server's own SYN cookies let a client forge the header. It can guess a cookie between the moment when the server
    drops its connection and the moment when the server's reset reaches gale. Each guess has a chance of about one in
    two million, and the chances add up over many connections. For two minutes after a failover, it could also replay a
    cookie that was not replicated. If a server grants access by the header, set `net.ipv4.tcp_syncookies = 0` there,
    and give the service `syn_cookies` instead.
    """
    log: bool = key(boolean, False, since=(0, 5))
    """With `true`, each connection in `l4` leaves a record in the [connection log](docs/MONITORING.md#connection-log).

    gale drops records if the disk has less than about 70 MB free, or if the kernel's buffer is full. The buffer holds
    four times as many records as `forwarding.flows`, up to four million.

    The kernel keeps recording while gale-lb is stopped, but a connection that timed out meanwhile seems to have lasted
    until the next start. If gale-lb is killed, the records that it was writing are lost. `gale-lb --detach` loses those
    of open connections, and a power cut also the last half minute. With BGP, or while an address moves, a record can
    lack the client's last bytes.
    """
    allow: tuple[str, ...] = key(allowed_networks, (), since=(0, 4))
    """Only clients with these addresses and networks [are served](docs/SECURITY.md#who-may-connect). `"all"` is
    short for `["0.0.0.0/0", "::/0"]`, and costs packets nothing.

    Default: all clients. A new service, address or port needs this key if the
    [firewall of a load balancer](docs/SERVICES.md#behind-a-firewall) may keep clients from that port.
    """
    deny: tuple[str, ...] = key(networks, (), since=(0, 4))
    """Clients with these addresses and networks are not served. The `allow` and `deny` lists of all services may have
    100,000 entries together, and there can be as many bans.
    """
    proxy_version: int = key(number(1, 2), 0, since=(0, 5))  # 0 stands for version 2.
    """The header has version `2`, which is binary, or version `1`, which is a line of text such as
    `PROXY TCP4 192.0.2.7 203.0.113.10 51000 8443`. Both work with IPv4 and IPv6. Version 1 needs
    `proxy_protocol = true`.

    Default: `2`.
    """
    on_failure: str = key(one_of(KEEP, RESET), "", since=(0, 5))
    """A failed check can `"keep"` or `"reset"` the member's open connections. Each service on a node follows its own
    setting, even while the node is banned for failing too often. `gale-ctl node ban` always resets.

    Default: they [continue while the machine answers](docs/HEALTH-CHECKS.md#open-connections). If the last member falls
    silent and has no gale-node, it also gets new connections for one more `checks_timeout`.

    A machine shows life by responding to a check, a ping or a TCP segment at the service's port, by its agent's
    heartbeats, or by sending packets to clients in mode `l4`. If a firewall or NAT answers in place of a dead server,
    its clients wait as with `"keep"`.
    """
    on_recovery: str = key(one_of(KEEP, RESET, added={STAY: CHOICES_SINCE}), KEEP, since=(0, 5))
    """When a member with a lower `priority` number gets the new flows, gale can `"keep"` or `"reset"` those of the
    backup. `"reset"` needs mode `l4`, and also moves UDP flows. It applies too if you add such a member or lower a
    member's number. A member that you drain or remove keeps its connections.

    With `"stay"`, the backup keeps the new flows too, until you drain it or it has been out for
    `checks_timeout`. In `l4`, its open flows then end, and so do any that the former primary still has when it
    recovers, unless `on_failure = "keep"`. To rule out a return to an outdated database, drain the former primary.
    Clients of both IP versions stay, so the backup needs both.
    """
    idle_timeout_ms: int = key(duration, 0, since=(0, 5))
    """In `l4`, a flow may go this long without a packet, in whole seconds from `"1s"` to `"24d"`. gale then resets a
    TCP connection at both ends, and forgets a UDP flow. A new value applies to open flows too.

    gale-lb finds idle connections by scanning the flow table, so nothing is reset while it is stopped. A reset can be
    late by a few seconds or by a tenth of the timeout, but normally by no more than a minute.

    When a floating address moves, the idle time of its TCP connections may start again. A restart of the active load
    balancer delays their resets by up to 15 minutes, and so does a gap of more than two seconds in its lease. After a
    failover, a UDP flow may be balanced again if it is older than the timeout, or older than three minutes without this
    key. With
    `balance = "hash"`, it normally keeps its member.

    Default: `"0s"`. gale then sends no reset, but may forget an [idle connection](docs/SERVICES.md#idle-connections) or
    [UDP flow](docs/SERVICES.md#udp-services).
    """
    more_nodes: tuple[Member, ...] = key(_read_more_members, (), since=(0, 5), write=_write_members)
    """A service without `nodes` also has these members. The `member` commands write this key and the next two, so that
    such a service still takes every new node.
    """
    except_nodes: tuple[str, ...] = key(_read_node_names, (), since=(0, 5))
    """A service without `nodes` leaves out the nodes with these names or addresses."""
    drained_nodes: tuple[str, ...] = key(_read_node_names, (), since=(0, 5))
    """The nodes with these names or addresses get no new flows at the service's `target_port`."""
    server_names: tuple[str, ...] = key(read_server_names, (), since=(0, 5))
    """The service gets only the connections with these [TLS server names](docs/SERVICES.md#routing-by-server-name),
    such as `"shop.example.com"` and `"*.example.com"`. That needs mode `l4` and TCP, and applies at each of its ports.
    A service without names gets all UDP at a shared port, and those of `l2` and `l3` cannot share one.

    An exact name wins over a wildcard, and a longer wildcard over a shorter one. `*.example.com` covers names at any
    depth, but not `example.com` itself. If nothing matches and every service has names, the client gets a reset, and
    `gale-ctl counters` lists the name.

    Case and a trailing dot make no difference. Write international names in Punycode. Two services cannot have the same
    name at one address and port, and the names of different owners may not even overlap at a port.

    The name must end within the client's first 16 KiB, or it counts as missing. With Encrypted Client Hello, gale sees
    only the public name, so list that one. With PostgreSQL's `sslnegotiation=direct`, Ctrl-C in psql cancels nothing,
    because that request comes without TLS. Use `pg_cancel_backend()` instead.

    A new service takes its names at once. While it has no healthy member, its clients connect, and are reset once that
    has lasted five seconds.

    Default: the service gets all clients that no other service at its address and port takes.
    """
    syn_cookies: str = key(one_of("auto", "always", "off"), "off", since=(0, 5))
    """In `l4`, gale answers TCP handshakes itself `"always"`, with `"auto"` during a [SYN
    flood](docs/SECURITY.md#syn-floods), or with `"off"` never. At a port with `server_names`, it always does.

    gale then connects to a server only after the client's handshake, and joins the two connections in the kernel. This
    is called splicing, and costs more CPU time and [memory](docs/PERFORMANCE.md#memory). Clients get only the TCP
    options that all servers behind the port support, and no ECN, TCP Fast Open or Multipath TCP. Their MTU is rounded
    down to 1,500, 1,400, 1,280 or 576, and a smaller one depends on path MTU discovery. Downloads to distant clients
    may start more slowly if a server uses the congestion control BBR instead of Linux's default.

    You can change this key without breaking connections. With `"auto"`, cookies begin when a service has 128 half-open
    connections, or more if it is busy, so a sudden crowd of distant clients can look like a flood.

    If the server speaks first and the last packet of a handshake is lost, the client hangs, as it does with a server's
    own cookies. At a floating address, `"always"` avoids that, except during a flood and for frames with two VLAN tags.
    """
    bypass: bool = key(boolean, False, since=(0, 8))
    """With `true`, gale checks the members but leaves new connections to the load balancer's own programs, such as the
    HAProxy that you [are replacing](docs/MIGRATING.md#switching-over). It needs mode `l4`. Access lists and bans still
    apply on the first public interface. A port with `server_names` is bypassed only if all its services are.

    Open TCP connections stay where they are when you change this key, unless their clients use the load balancer as
    their router, as with a VPN. UDP clients of the other program move to gale at once.

    Default: `false`. A new service still leaves its ports to a program that listens there and is not its member, but
    only until it first has a healthy member.
    """
    withdraw_when_down: bool = key(boolean, False, since=(0, 9))
    """With `true` and `announce = "route"`, gale [withdraws the service's addresses](docs/BGP.md#anycast) while it has
    no healthy member, so that another anycast site takes over. Backups, and members that `fail_open` keeps, count as
    healthy.
    """
    max_connections: int = key(connection_limit, 0, since=(0, 9))
    """In `l4`, each member has [at most this many open connections](docs/LIMITS.md#protecting-servers) of this service,
    unless it has a maximum of its own. A connection counts from its SYN until the server closes it. A UDP flow that has
    lasted a few seconds counts until it expires, and a shorter one for about two seconds, or in DNS until its answer.

    Default: no limit.
    """
    client_max_connections: int = key(connection_limit, 0, since=(0, 9))
    """In `l4`, each [client](docs/LIMITS.md#limiting-clients) has at most this many open connections to this service. A
    connection counts until either end closes it, and UDP flows count as they do for `max_connections`.

    Default: no limit.
    """
    client_max_rate: str = key(read_rate, "", since=(0, 9))
    """Each client may open this many connections in this time. `"30/3s"` allows 30 at once, and then ten a second.
    Refused attempts do not count, so a client waits no longer than the time for one connection, also after forged SYNs.
    In `l4`, new UDP flows count too. In `l2` and `l3`, only TCP is limited, and every SYN counts.

    gale tracks 262,144 clients, and a new one replaces one with few connections. So a flood of addresses neither hides
    a greedy client nor gets another one refused. SYNs that are forged with a client's address count against both of its
    limits, but only while they last and for about two seconds more, or longer if the rate is below one a second.

    Default: no limit.
    """
    exempt_clients: tuple[str, ...] = key(exempt_networks, (), since=(0, 9))
    """The two limits for clients do not apply to these addresses and networks, such as proxies and offices. There may
    be 1,000. An IPv6 address exempts its whole /64.
    """
    on_limit: str = key(one_of(REFUSE, REPORT), REFUSE, since=(0, 9))
    """With `"report"`, the service's limits refuse nobody and change no choice of member. gale only
    [shows whom they would have refused](docs/LIMITS.md#trying-a-limit).
    """

    def validated(self) -> "Service":
        """Check the rules between the keys, and return the service with its ports filled in and its lists sorted."""
        protocols, slow_ms = self.protocols, self.slow_start_ms
        require(self.port or self.ports, "port", None, "missing")
        known = protocols and set(protocols) <= {"tcp", "udp"}
        require(known, "protocols", protocols, 'must be ["tcp"], ["udp"] or both')
        for name, values in (("protocols", protocols), ("addresses", self.addresses)):
            require(len(set(values)) == len(values), name, values, "lists one twice")
        kept = f"{self.mode} does not change ports: let nodes listen on the same ones, or use mode l4"
        require(not self.target_port or self.mode == "l4", "target_port", self.target_port, kept)
        at_once = 'write "1s" to "1h", or "0s" to give nodes their whole share at once'
        require(not slow_ms or 1_000 <= slow_ms <= 3_600_000, "slow_start", f"{slow_ms}ms", at_once)
        self._require_l4()
        self._require_flows()
        self._require_limits()
        port, ports = self._ports()
        self._require_members(self.target_port or port, bool(ports))
        return replace(
            self,
            port=port,
            ports=ports,
            target_port=self.target_port or port,
            addresses=tuple(sorted(self.addresses)),
            protocols=tuple(sorted(protocols)),
            proxy_version=0 if self.proxy_version == 2 else self.proxy_version,
        )

    def _require_l4(self) -> None:
        """Refuse the keys that work only in mode l4, or only without certain other keys."""
        if self.balance != "hash":
            require(self.mode == "l4", "balance", self.balance, f"{self.mode} keeps no table of flows: use mode l4")
            rule = 'affinity = "client" picks the node by itself: leave one of them out'
            require(self.affinity == "none", "balance", self.balance, rule)
        rule = "has no effect without proxy_protocol = true: set that too, or leave this out"
        require(self.proxy_protocol or self.proxy_version != 1, "proxy_version", 1, rule)
        if self.proxy_protocol:
            rule = f"in {self.mode} nodes see the client's address already: leave it out, or use mode l4"
            require(self.mode == "l4", "proxy_protocol", True, rule)
            require("udp" not in self.protocols, "proxy_protocol", True, "is for TCP: give UDP a service of its own")
        if self.log:
            require(self.mode == "l4", "log", True, f"{self.mode} does not track connections: use mode l4")
        if self.syn_cookies != "off":
            rule = f"in {self.mode} nodes answer clients directly: set net.ipv4.tcp_syncookies on them, or use mode l4"
            require(self.mode == "l4", "syn_cookies", self.syn_cookies, rule)
            require("tcp" in self.protocols, "syn_cookies", self.syn_cookies, "UDP has no handshake: leave it out")
        if self.server_names:
            rule = f"in {self.mode} the node is chosen before the client sends a name: use mode l4"
            require(self.mode == "l4", "server_names", None, rule)
            rule = "is for TLS over TCP, and gale does not read the names in QUIC: give UDP a service of its own"
            require("udp" not in self.protocols, "server_names", None, rule)

    def _require_flows(self) -> None:
        """Check the keys that end flows, which only mode l4 keeps."""
        rule = f"{self.mode} does not track connections: leave it out, or use mode l4"
        require(not self.bypass or self.mode == "l4", "bypass", True, rule)
        require(self.on_recovery != RESET or self.mode == "l4", "on_recovery", self.on_recovery, rule)
        if idle_ms := self.idle_timeout_ms:
            written = duration_text(idle_ms)
            require(self.mode == "l4", "idle_timeout", written, rule)
            is_valid = idle_ms % 1_000 == 0 and idle_ms <= IDLE_TIMEOUT_MAX_MS
            require(is_valid, "idle_timeout", written, 'write whole seconds from "1s" to "24d"')

    def _require_limits(self) -> None:
        rule = f"{self.mode} does not track connections: use mode l4, or limit only client_max_rate"
        for name, limit in (("max_connections", self._most), ("client_max_connections", self.client_max_connections)):
            require(not limit or self.mode == "l4", name, limit, rule)
        rule = f"{self.mode} cannot see where a UDP flow begins: use mode l4"
        sees_new_connections = self.mode == "l4" or "tcp" in self.protocols
        require(not self.client_max_rate or sees_new_connections, "client_max_rate", self.client_max_rate, rule)

    @property
    def _most(self) -> int:
        """Return the largest `max_connections` of the service and its members, or 0 if there is none."""
        return max((self.max_connections, *(member.max_connections for member in self.members)))

    @cached_property
    def limits(self) -> Limits | None:
        if not (self.client_max_rate or self.client_max_connections or self._most):
            return None
        burst, period_ms = rate_of(self.client_max_rate) if self.client_max_rate else (0, 0)
        exempt = AccessList.of(tuple(map(client_network, self.exempt_clients))) if self.exempt_clients else None
        return Limits(burst, period_ms, self.client_max_connections, self._most > 0, exempt, self.on_limit != REPORT)

    def _ports(self) -> tuple[int, tuple[str, ...]]:
        """Return the main port, which may have a target port, and the other ports.

        Without the key `port`, the main port is the lowest of `ports`.
        """
        listed = sorted(map(span, self.ports), key=lambda ports: ports.start)
        require(
            all(low.stop <= high.start for low, high in pairwise(listed)), "ports", self.ports, "lists a port twice"
        )
        alone = "applies only to `port`, which is not set; `ports` are forwarded unchanged"
        require(self.port or not self.target_port, "target_port", self.target_port, alone)
        port = self.port or min(ports.start for ports in listed)
        twice = f"lists {port} too, which nodes serve on {self.target_port}: leave it out here"
        require(all(port not in ports for ports in listed) or self.target_port in (0, port), "ports", self.ports, twice)
        below = (range(ports.start, min(ports.stop, port)) for ports in listed)
        above = (range(max(ports.start, port + 1), ports.stop) for ports in listed)
        return port, merged((*below, *above))

    def _require_members(self, target_port: int, has_ports: bool) -> None:
        seen = set[tuple[str, int]]()
        for member in self.members:
            endpoint = member.node, member.port or target_port
            require(endpoint not in seen, "nodes", member.name, "is there twice")
            seen.add(endpoint)
            rule = "a port of its own needs mode l4, and a service without further `ports`"
            require(endpoint[1] == target_port or (self.mode == "l4" and not has_ports), "nodes", member.name, rule)

    def with_default_addresses(self, floating: tuple[str, ...]) -> "Service":
        """Return the service at these floating addresses, unless it has addresses of its own."""
        addresses = () if self.addresses == (OWN,) else self.addresses or floating
        return self if addresses == self.addresses else replace(self, addresses=addresses)

    @property
    def addressing(self) -> tuple[object, ...]:
        """Return the keys that say how packets reach a member, and that its server has to be set up for."""
        return self.mode, self.tunnel, self.target_port, self.header_version

    @property
    def header_version(self) -> int:
        """Return the version of the PROXY header that connections begin with, or 0 if they have none."""
        return (self.proxy_version or 2) if self.proxy_protocol else 0

    def own_port(self, member: Member) -> int:
        """Return a member's own port, or 0 if it serves on the target port."""
        return 0 if member.port == self.target_port else member.port

    def check_of(self, member: Member, default_check: Check | None) -> MemberCheck | None:
        """Return the check of a member, or None if it has none.

        `default_check` is the node's ListedNode.member_check. A member with a port of its own must at least accept TCP
        connections.
        """
        check = member.check or self.check
        if check and check.tls and not check.host and self.checked_name:
            check = _check_with_host(check, self.checked_name)
        suits_udp = default_check and (default_check.udp or not default_check.needs_port)
        if not check and ("tcp" in self.protocols or suits_udp):
            check = default_check or (TCP if self.own_port(member) else None)
        return _check_on_port(check, member.port or self.target_port) if check else None

    @cached_property
    def checked_name(self) -> str:
        """Return the server name that its checks over TLS send by default: the shortest that is not a wildcard."""
        return min((name for name in self.server_names if not name.startswith(WILDCARD)), key=len, default="")

    def is_presumed_healthy(self, member: Member) -> bool:
        """Return whether the member counts as healthy before its check has a result."""
        return not (member.check or self.check or self.own_port(member))

    @property
    def members(self) -> tuple[Member, ...]:
        """Return the members that `nodes` and `more_nodes` list. If both have the same member, `nodes` wins."""
        listed = () if self.nodes == NO_MEMBERS else self.nodes
        if not self.more_nodes:
            return listed
        names = {member.name for member in listed}
        return (*listed, *(member for member in self.more_nodes if member.name not in names))

    @cached_property
    def _left_out(self) -> frozenset[str]:
        return frozenset(
            (*self.except_nodes, *(member.node for member in self.more_nodes if not self.own_port(member)))
        )

    def takes_implicitly(self, name: str, address: str) -> bool:
        """Return whether a node that serves the service is a member without an entry of its own."""
        return not self.nodes and name not in self._left_out and address not in self._left_out

    def drains(self, name: str, address: str) -> bool:
        """Return whether `drained_nodes` has this node."""
        return name in self.drained_nodes or address in self.drained_nodes

    @cached_property
    def by_node(self) -> Mapping[str, tuple[Member, ...]]:
        """Return the listed members, by the name or address of their node."""
        by_node: dict[str, tuple[Member, ...]] = {}
        for member in self.members:
            by_node[member.node] = (*by_node.get(member.node, ()), member)
        return by_node

    @cached_property
    def pairs(self) -> Mapping[str, str]:
        """Return each key's value as text, without secrets."""
        has_checks = self.check or any(member.check for member in (*self.nodes, *self.more_nodes))
        return self._pairs(unredacted=False) if has_checks else self.unredacted_pairs

    @cached_property
    def unredacted_pairs(self) -> Mapping[str, str]:
        """Return each key's value as text, with secrets. Released hashes depend on the order and the spelling."""
        return self._pairs(unredacted=True)

    def _pairs(self, unredacted: bool) -> Mapping[str, str]:
        """Build `pairs` or `unredacted_pairs`. Keys with an empty text are left out."""

        def members_text(members: tuple[Member, ...]) -> str:
            return ",".join(sorted(member.text(unredacted) for member in members))

        # The hash depends on the order of the keys, in which these four come first.
        pairs = dict.fromkeys(("addresses", "mode", "port", "protocols"), "")
        pairs |= texts(replace(self, nodes=(), more_nodes=(), allow=(), deny=(), server_names=()))
        pairs.update(
            allow=summary(self.allow),
            deny=summary(self.deny),
            exempt_clients=summary(self.exempt_clients),
            server_names=summary(self.server_names, "names"),
            name="",
            addresses=pairs["addresses"] or OWN,
            tunnel=self.tunnel if self.mode == "l3" else "",
            nodes=members_text(self.nodes),
            check=check_text(self.check, unredacted) if self.check else "",
            more_nodes=members_text(self.more_nodes),
        )
        return {name: text for name, text in pairs.items() if text}

    @cached_property
    def access(self) -> AccessList | None:
        return AccessList.of(self.allow, self.deny) if self.deny or self.allow not in ((), EVERYBODY) else None

    @property
    def network_count(self) -> int:
        return len(self.allow) + len(self.deny)

    @cached_property
    def node_versions(self) -> tuple[int, ...]:
        """Return the IP versions over which it can reach nodes.

        Mode l4 keeps the version of the client's packets. The other modes prefer the first of these for all clients.
        """
        if self.mode == "l4":
            return tuple(sorted(set(map(ip_version, self.addresses)))) or (4,)
        if self.mode == "l3":
            return (6, 4) if self.tunnel == "ipv6" else (4,)
        return 4, 6

    @cached_property
    def is_dual_stack_nat(self) -> bool:
        """Return whether clients of both IP versions need members of their own version."""
        return self.mode == "l4" and len(self.node_versions) == 2

    @cached_property
    def ports_in_ranges(self) -> frozenset[int]:
        """Return the service's ports that are next to another of its ports."""
        ports = {port for port, _ in self.all_ports()}
        return frozenset(port for port in ports if port - 1 in ports or port + 1 in ports)

    def all_ports(self) -> Iterator[tuple[int, int]]:
        """Yield each port that clients connect to, with the corresponding port on the nodes."""
        yield self.port, self.target_port
        for text in self.ports:
            for port in span(text):
                yield port, port


def read_service(written: dict[str, object]) -> Service:
    """Read and validate a service's table. Raises InvalidKeyError."""
    service = from_table(Service, written)
    rule = f"{service.mode} has no tunnel: leave it out, or use mode l3"
    require("tunnel" not in written or service.mode == "l3", "tunnel", service.tunnel, rule)
    return service


@dataclass(frozen=True, slots=True)
class FloatingAddress:
    """A FloatingAddress is a VIP that one load balancer at a time answers for (core/floating/)."""

    public: tuple[str, ...] = key(
        list_of(service_address),
        (),
        forms=(Form((0, 8), "several addresses of one IP version", lambda floating: floating.is_group),),
    )
    """Clients connect to the addresses in this list, which move together. Each one is answered on the interface
    whose subnet contains it, or else on the first public interface.

    Required, unless there are `ranges`. With `announce = "route"`, only one table needs it.
    """
    source: tuple[str, ...] = key(
        list_of(service_address),
        (),
        forms=(Form((0, 5), "a public address as the source", lambda floating: floating.own_sources),),
    )
    """Nodes see connections come from these private addresses, which move along. Mode `l4` needs one for each IP
    version in use. Choose unused addresses. If one interface serves both sides, you can also repeat the public ones.

    `l2`, `l3` and BGP cannot use such a shared address. For two seconds after it moves, gale drops packets to those of
    its ports that have neither a service nor a local socket. That affects Docker's published ports if its userland
    proxy is off.
    """
    prefer: str = key(ipv4_address, "")
    """The load balancer with this private address holds the floating address whenever it can.

    Default: any load balancer.
    """
    routed: bool = False  # Routers send clients to every load balancer, so only the source addresses float.
    ranges: tuple[str, ...] = key(list_of(address_range, RANGES_MAX), (), since=(0, 4))
    """An address in one of these ranges floats too, as long as a service uses it. There may be 16, such as
    `"203.0.113.64/26"` or `"2001:db8::10-2001:db8::ff"`.

    With `arp_per_second = 10`, announcing 250 addresses takes at least 25 seconds, and clients may wait much longer.
    After a planned move, leave the former active machine running until all are announced.
    """

    def validated(self) -> "FloatingAddress":
        rule = "at most one IPv4 and one IPv6 address are allowed, and they serve all public addresses of the table"
        require(len(set(map(ip_version, self.source))) == len(self.source), "source", self.source, rule)
        require(len(set(self.public)) == len(self.public), "public", self.public, "list each address once")
        public, source = (tuple(sorted(addresses, key=ip_version)) for addresses in (self.public, self.source))
        return replace(self, public=public, source=source, ranges=tuple(sorted(self.ranges, key=extent)))

    @property
    def identifying_addresses(self) -> tuple[str, ...]:
        """Return the addresses by which operators refer to it: the public ones, or with `routed` the sources."""
        if self.ranges and not self.public:
            return (str(bounds(self.ranges[0])[0]),)
        return self.source if self.routed and self.source else self.public

    @property
    def name(self) -> str:
        return self.identifying_addresses[0] if self.identifying_addresses else ""

    @property
    def is_group(self) -> bool:
        """Return whether it has several public addresses of one IP version."""
        return len(set(map(ip_version, self.public))) < len(self.public)

    @property
    def own_sources(self) -> tuple[str, ...]:
        """Return the public addresses that are also sources, which is possible if both sides share an interface."""
        return tuple(address for address in self.source if address in self.public)

    def same(self, other: "FloatingAddress") -> bool:
        """Return whether both stand for the same addresses on the network, regardless of `prefer`."""
        own = self.public, self.source, self.routed, self.ranges
        return own == (other.public, other.source, other.routed, other.ranges)


def in_ranges(floating: Sequence[FloatingAddress], addresses: Iterable[str]) -> dict[str, int]:
    """Map each of the addresses that lies in a range to the index of its floating address, in ascending order."""
    spans = sorted((*extent(text), index) for index, entry in enumerate(floating) for text in entry.ranges)
    if not spans:
        return {}
    firsts = [first for first, _, _ in spans]
    indexes = {}
    for value, address in sorted((extent(address)[0], address) for address in set(addresses) - {OWN}):
        first, last, index = spans[bisect(firsts, value) - 1]
        if first <= value <= last:
            indexes[address] = index
    return indexes


def ip_version(address: str) -> int:
    return 6 if ":" in address else 4
