"""Decides which changes gale-node makes to the machine, and which it reverts. The functions here are pure.

An address or a program that somebody removes is put back. Whatever was there before the agent started is left alone,
and so is a kernel setting that somebody else has changed since. An `arp_ignore` of 2, 3 or 8 is kept.

`gale_decap` goes on the interfaces towards the load balancers, or for a VLAN on the underlying device. Cards that would
reset their link at every change get generic XDP. `gale_clamp` goes on every interface that has a route to other
machines. If another program's `ingress` qdisc keeps it off one, clients learn the size from ICMP errors instead.
"""

from collections.abc import Iterable, Mapping

from gale.linux.host.plan import HostChange, Key, Plan, plan_changes
from gale.linux.host.routing import LoopbackAddress
from gale.linux.host.sysctls import SysctlChange, sysctl_key
from gale.node.prepare.programs import CLAMP, DECAP, Attached, Contents, program_key
from gale.node.prepare.requirements import Host, Needs

NodeChange = SysctlChange | LoopbackAddress | Attached
"""These are the kinds of change that gale-node makes."""


def plan(
    needed: Needs, recorded: Iterable[HostChange], host: Host, build: str, all_configs_received: bool
) -> Plan[NodeChange]:
    """Return the steps that give the machine what is needed. `build` is the version of the BPF programs.

    Only changes that gale-node has made itself are reverted, and only once every load balancer has sent its
    configuration, because one that is unreachable may still depend on them.
    """
    records = {change.key: change for change in recorded}
    contents = _contents(needed, records.values(), build, all_configs_received)
    missing: list[NodeChange] = [
        SysctlChange(name, value, _original_value(name, records, host))
        for name, value in needed.settings.items()
        if not host.fits(name, value)
    ]
    for program, interfaces in ((DECAP, needed.decap_interfaces), (CLAMP, needed.exits)):
        for interface in sorted(interfaces):
            change = Attached(interface, program, contents, _had_clsact(interface, program, records, host))
            if records.get(change.key) != change or (interface, program) not in host.programs:
                missing.append(change)
    for wanted in map(LoopbackAddress, sorted(needed.addresses)):
        if wanted.address not in host.addresses or (wanted.address in host.unrouted and wanted.key in records):
            missing.append(wanted)
    return plan_changes(missing, records.values(), needed_keys(needed) if all_configs_received else records)


def needed_keys(needed: Needs) -> frozenset[Key]:
    """Return the keys of everything that is needed, whether or not gale-node had to change it."""
    return frozenset(
        [
            *(sysctl_key(name) for name in needed.settings),
            *(LoopbackAddress(address).key for address in needed.addresses),
            *(program_key(interface, DECAP) for interface in needed.decap_interfaces),
            *(program_key(interface, CLAMP) for interface in needed.exits),
        ]
    )


def _original_value(name: str, records: Mapping[Key, HostChange], host: Host) -> int:
    """Return the value that a sysctl had before gale-node first changed it."""
    change = records.get(sysctl_key(name))
    return change.before if isinstance(change, SysctlChange) else host.settings.get(name, 0)


def _had_clsact(interface: str, program: str, records: Mapping[Key, HostChange], host: Host) -> bool:
    change = records.get(program_key(interface, program))
    return change.clsact if isinstance(change, Attached) else interface in host.clsact


def _contents(needed: Needs, recorded: Iterable[HostChange], build: str, all_configs_received: bool) -> Contents:
    """Return what the programs' maps must hold.

    The previous entries stay until every load balancer has sent its configuration, because the kernel of a load
    balancer keeps forwarding while its gale-lb is down.
    """
    previous = []
    if not all_configs_received:
        previous = [change.contents for change in recorded if isinstance(change, Attached)]
    segments = {address: size for contents in previous for address, size in contents.segments}
    return Contents(
        build,
        tuple(sorted(needed.load_balancers.union(*(contents.load_balancers for contents in previous)))),
        tuple(sorted(needed.own.union(*(contents.own for contents in previous)))),
        tuple(sorted((segments | dict(needed.mss_by_address)).items())),
        tuple(sorted(needed.tunnel_sources.union(*(contents.tunnel_sources for contents in previous)))),
    )
