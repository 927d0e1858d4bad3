"""Keeps the kernel from sending ARP replies that would lead packets past gale's programs.

By default, every interface answers for every address of the machine with its own MAC address. A second NIC on the same
switch, or the NIC below a macvlan, would then attract packets to an interface where gale has no program. Floating
addresses have the same problem: they are on the loopback interface of every load balancer, but only the packet path of
their holder may answer for them (bpf/failover/floating.c).

The sysctls are described in the kernel's Documentation/networking/ip-sysctl.rst.
"""

import socket
from collections.abc import Iterable, Iterator
from contextlib import suppress

from gale.core.conditions import Condition, Severity
from gale.dataplane.encoding.packets import announcements
from gale.errors import GaleError
from gale.linux.host.plan import HostChange
from gale.linux.host.reconcile import BestEffort, HostState, Requirement
from gale.linux.host.routing import LOOPBACK
from gale.linux.host.sysctls import Sysctl, SysctlChange, read_sysctl, value_without_gale
from gale.linux.netlink.interfaces import interface_addresses
from gale.runtime.conditions import ConditionTracker

CONF = "net/ipv4/conf/"
STRICT_VALUES = {"arp_ignore": (1, 2, 8), "arp_announce": (2,)}
"""With these values, an interface uses only its own addresses in ARP replies and requests. gale sets the first one."""
ALL_INTERFACES = "all"
"""The kernel uses the greater of this setting and an interface's own, also for interfaces that are created later."""

_SCOPE_GLOBAL = 0
_ANNOUNCED_MAX = 3
"""Switches limit the rate of ARP frames, so only this many addresses are announced. For the others, neighbours ask
again when the wrong NIC stops answering."""

_NOT_STRICT = Condition(
    "arp_not_strict",
    severity=Severity.NOTICE,
    event="other interfaces may answer ARP requests for gale's, and so take its packets",
)
_conditions = ConditionTracker()
"""The sysctls belong to the machine, so one tracker serves all sets of programs that this process loads."""


def requirements(public: str, has_floating_addresses: bool, host: HostState) -> list[Requirement]:
    """Return the sysctls that make each interface answer only for its own addresses.

    With floating addresses they are mandatory. Without them, a failure is only logged, and the public interface may go
    on answering for addresses that the operator has put on a loopback or dummy interface.
    """
    if has_floating_addresses:
        return list(_strict_sysctls(host.interfaces, host, include_all=True))
    if _has_loopback_addresses(host):
        sysctls = _strict_sysctls(host.interfaces.keys() - {public}, host, include_all=False)
    else:
        sysctls = _strict_sysctls(host.interfaces, host, include_all=True)
    reasons: list[str] = []

    def warn_about_first(error: GaleError) -> None:
        reasons.append(str(error))
        _conditions.report(_NOT_STRICT.because(reasons[0]))

    return [BestEffort(sysctl, warn_about_first) for sysctl in sysctls]


def is_arp_change(change: HostChange) -> bool:
    return isinstance(change, SysctlChange) and change.name.rpartition("/")[2] in STRICT_VALUES


def announce(interface: str) -> None:
    """Send gratuitous ARP for an interface's addresses, because neighbours may have learned another NIC's MAC."""
    with suppress(OSError), socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0) as sender:
        sender.bind((interface, 0))
        if mac := sender.getsockname()[4]:
            for address in interface_addresses(interface)[:_ANNOUNCED_MAX]:
                sender.send(announcements(mac, address)[0])


def _strict_sysctls(interfaces: Iterable[str], host: HostState, include_all: bool) -> Iterator[Sysctl]:
    """Yield the sysctls for these interfaces. One is left alone if the value for "all" makes it strict anyway."""
    for setting, strict in STRICT_VALUES.items():
        name_for_all = f"{CONF}{ALL_INTERFACES}/{setting}"
        if include_all:
            yield Sysctl(name_for_all, strict[0], strict)
            current = read_sysctl(name_for_all) or 0
            value_for_all = current if current in strict else strict[0]
        else:
            value_for_all = value_without_gale(name_for_all, host) or 0
        overridden = range(value_for_all + 1) if value_for_all in strict else ()
        for interface in interfaces:
            yield Sysctl(f"{CONF}{interface}/{setting}", strict[0], {*strict, *overridden})


def _has_loopback_addresses(host: HostState) -> bool:
    """Return whether a loopback or dummy interface has an IPv4 address that other machines may ask for."""
    indexes = {link.index for link in host.interfaces.values() if link.name == LOOPBACK or link.kind == "dummy"}
    return any(
        address.interface in indexes and address.version == 4 and address.scope == _SCOPE_GLOBAL
        for address in host.addresses
    )
