"""Makes the kernel repeat unanswered ARP and neighbour requests five times a second instead of once.

After a link failure, load balancers then find each other again sooner. The sysctl is retrans_time_ms, and its previous
value is restored when gale-lb exits. That value is also recorded beside the undo log (records.py), in case gale-lb is
killed.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from gale.dataplane.programs.pins import Pins
from gale.linux.host.plan import MemoryUndoLog
from gale.linux.host.reconcile import HostState, apply_missing, reconcile
from gale.linux.host.sysctls import SYSCTL_ROOT, Sysctl, SysctlChange, read_sysctl, value_without_gale

RETRANS_MS = 200
"""This is a whole number of kernel ticks, so the sysctl reads back exactly as it was written."""

_KERNEL_DEFAULT_MS = 1_000
_IP_VERSIONS = ("ipv4", "ipv6")


@contextmanager
def fast_neighbour_retries(public: str, interface: str) -> Iterator[None]:
    """Keep the short interval on the private `interface` during the `with` block. Raises HostError."""
    pins = Pins(public)
    undo_log = _left_by_killed_process(pins, interface)
    host = HostState(undo_log)
    for version in _IP_VERSIONS:
        if (before_ms := value_without_gale(name := _sysctl_name(version, interface), host)) is not None:
            pins.write_record(_record_name(name), str(before_ms))
    try:
        apply_missing(_requirements(interface), HostState(undo_log))
        yield
    finally:
        reconcile((), HostState(undo_log))


def repair_neighbour_retries(interface: str) -> tuple[str, ...]:
    """Set the interval again if someone has reset it or the interface is new, and return the paths that were written.

    Raises HostError if it cannot be set. The value to restore remains the one from the start of gale-lb.
    """
    applied = apply_missing(_requirements(interface), HostState(MemoryUndoLog()))
    return tuple(str(SYSCTL_ROOT / change.name) for change in applied if isinstance(change, SysctlChange))


def restore_neighbour_retries(public: str, interface: str) -> None:
    """Restore the interval after a gale-lb was killed. Call it before the records are removed."""
    reconcile((), HostState(_left_by_killed_process(Pins(public), interface)))


def _requirements(interface: str) -> list[Sysctl]:
    return [Sysctl(_sysctl_name(version, interface), RETRANS_MS) for version in _IP_VERSIONS]


def _left_by_killed_process(pins: Pins, interface: str) -> MemoryUndoLog:
    """Return an undo log with the sysctls that a previous gale-lb has left at gale's value.

    Releases before 0.6 recorded no original value, so their sysctls get the default for new interfaces. Only the
    initial network namespace shows that default.
    """
    undo_log = MemoryUndoLog()
    for version in _IP_VERSIONS:
        name = _sysctl_name(version, interface)
        if read_sysctl(name) == RETRANS_MS and pins.folder.exists():
            default_ms = read_sysctl(_sysctl_name(version, "default")) or _KERNEL_DEFAULT_MS
            undo_log.record(SysctlChange(name, RETRANS_MS, int(pins.read_record(_record_name(name)) or default_ms)))
    return undo_log


def _record_name(sysctl: str) -> str:
    return f"retrans_{sysctl.encode().hex()}"


def _sysctl_name(version: str, interface: str) -> str:
    return f"net/{version}/neigh/{interface}/retrans_time_ms"
