"""Makes or reverts one change to the node's machine, logs it, and words the kernel's errors for the operator."""

import errno
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import structlog
from pyroute2.netlink.exceptions import NetlinkError

from gale.dataplane.programs.program import Program
from gale.errors import DataplaneError, HostError
from gale.linux.host.plan import HostChange, Reverted
from gale.linux.host.reconcile import KernelChange
from gale.linux.host.routing import LoopbackAddress
from gale.linux.host.sysctls import SysctlChange, read_sysctl
from gale.linux.netlink.interfaces import interfaces
from gale.node.prepare import programs
from gale.node.prepare.plan import NodeChange
from gale.node.prepare.programs import Attached, Contents

log = structlog.get_logger()

_NOT_PERMITTED = "not permitted: modes l2 and l3 need gale-node to run as root, or by its unit"
_PERMISSION_ERRORS = (errno.EPERM, errno.EACCES, errno.EROFS)


class NodeConfigurator:
    """A NodeConfigurator makes changes. It loads the BPF programs on first use, and again when their maps change."""

    def __init__(self) -> None:
        self._loaded: tuple[Contents, Program] | None = None

    def make(self, change: NodeChange, again: bool) -> None:
        """Make a change. `again` says that gale-node has made it before and someone has undone it. Raises GaleError."""
        write_log = log.warning if again else log.info
        fields = {"again": "someone had undone it"} if again else {}
        with _explaining_errors(change):
            match change:
                case SysctlChange(name, value, before):
                    change.apply()
                    write_log("setting changed", setting=name, value=value, before=before, **fields)
                case LoopbackAddress(address):
                    change.apply()
                    write_log("service address put on loopback, where ARP is not answered", address=address, **fields)
                case Attached(interface, name, contents, _):
                    mode = programs.attach(self._program(contents), name, interface)
                    write_log("program attached", interface=interface, program=name, mode=mode, **fields)

    def counted(self) -> Mapping[tuple[str, str], int]:
        """Return the packets by verdict and action since the programs were loaded. It is empty before that."""
        return programs.counted(self._loaded[1]) if self._loaded else {}

    def _program(self, contents: Contents) -> Program:
        if self._loaded is None or self._loaded[0] != contents:
            self._loaded = (contents, programs.loaded(contents))
        return self._loaded[1]


def is_possible(change: NodeChange) -> bool:
    """Return False if the change concerns an interface that has disappeared."""
    match change:
        case SysctlChange(name):
            return read_sysctl(name) is not None
        case Attached(interface):
            return interface in interfaces()
    return True


def revert(change: HostChange) -> Reverted:
    """Revert a change, and log that. Raises HostError."""
    try:
        with _explaining_errors(change):
            outcome = change.revert()
    except DataplaneError as error:  # A program that cannot be detached must not hold up the other changes.
        raise HostError(str(error)) from error
    if outcome is not Reverted.DONE:
        return outcome
    match change:
        case SysctlChange(name, _, before):
            log.info("setting put back", setting=name, value=before)
        case LoopbackAddress(address):
            log.info("service address taken off loopback", address=address)
        case Attached(interface, name):
            log.info("program taken off", interface=interface, program=name)
    return outcome


@contextmanager
def _explaining_errors(change: HostChange) -> Iterator[None]:
    """Turn the kernel's errors into a HostError, and say how gale-node gets the privileges that it lacks."""
    try:
        yield
    except HostError as error:
        cause = error.__cause__
        if isinstance(change, KernelChange) and isinstance(cause, OSError) and cause.errno in _PERMISSION_ERRORS:
            raise HostError(_NOT_PERMITTED) from error
        raise
    except (NetlinkError, OSError) as error:
        code = error.code if isinstance(error, NetlinkError) else error.errno
        if code in _PERMISSION_ERRORS:
            raise HostError(_NOT_PERMITTED) from error
        raise HostError(str(error.args[-1]) if error.args else str(error)) from error
