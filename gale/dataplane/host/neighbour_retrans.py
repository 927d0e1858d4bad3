"""Makes the kernel repeat unanswered ARP and neighbour requests five times a second instead of once.

After a link failure, load balancers then find each other again sooner. The sysctl is retrans_time_ms, and its previous
value is restored when gale-lb exits.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from gale.linux.host.plan import MemoryUndoLog
from gale.linux.host.reconcile import HostState, apply_missing, reconcile
from gale.linux.host.sysctls import SYSCTL_ROOT, Sysctl, SysctlChange, read_sysctl

RETRANS_MS = 200
"""This is a whole number of kernel ticks, so the sysctl reads back exactly as it was written."""

_KERNEL_DEFAULT_MS = 1_000
_IP_VERSIONS = ("ipv4", "ipv6")


@contextmanager
def fast_neighbour_retries(interface: str) -> Iterator[None]:
    """Keep the short interval during the `with` block. Raises HostError if it cannot be set."""
    undo_log = _left_by_killed_process(interface)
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


def restore_neighbour_retries(interface: str) -> None:
    """Restore the default interval after a gale-lb was killed."""
    reconcile((), HostState(_left_by_killed_process(interface)))


def _requirements(interface: str) -> list[Sysctl]:
    return [Sysctl(_sysctl_name(version, interface), RETRANS_MS) for version in _IP_VERSIONS]


def _left_by_killed_process(interface: str) -> MemoryUndoLog:
    """Return an undo log with the sysctls that already have gale's value.

    Their original value is unknown, so they get the default for new interfaces. Only the initial network namespace
    shows that default.
    """
    undo_log = MemoryUndoLog()
    for version in _IP_VERSIONS:
        name = _sysctl_name(version, interface)
        if read_sysctl(name) == RETRANS_MS:
            default_ms = read_sysctl(_sysctl_name(version, "default")) or _KERNEL_DEFAULT_MS
            undo_log.record(SysctlChange(name, RETRANS_MS, before=default_ms))
    return undo_log


def _sysctl_name(version: str, interface: str) -> str:
    return f"net/{version}/neigh/{interface}/retrans_time_ms"
