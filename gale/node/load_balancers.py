"""Learns the list of load balancers from a cluster that manages it, and remembers it across restarts.

The addresses in node.toml are then only the first contacts. All of them may have been removed by the next start.
"""

import asyncio
import ipaddress
import os
from collections.abc import Sequence
from pathlib import Path

import msgspec
import structlog

from gale.core.membership import MEMBERS_MAX
from gale.errors import HostError
from gale.files import make_directory, read_bounded, write_durably

log = structlog.get_logger()

FILE = "load-balancers.json"
FORMAT = 1


class _Record(msgspec.Struct, frozen=True):
    """A _Record is the content of the file, which later releases must be able to read."""

    format: int
    configured: tuple[str, ...]  # The list applies only while node.toml has these addresses.
    addresses: tuple[str, ...]
    cluster: str = ""
    version: int = 0


def state_directory() -> Path:
    """Return the directory that systemd has made for gale-node, or the usual one."""
    return Path(os.environ.get("STATE_DIRECTORY", "/var/lib/gale-node").partition(":")[0])


def forget(directory: Path) -> None:
    """Delete the remembered list, so that the next start uses the addresses in node.toml. Raises HostError."""
    try:
        (directory / FILE).unlink(missing_ok=True)
    except OSError as error:
        raise HostError(f"{directory / FILE}: cannot be deleted: {error.strerror}") from error


class LoadBalancerList:
    """A LoadBalancerList has the "HOST:PORT" of each load balancer. It sets `changed` when they change."""

    def __init__(self, configured: tuple[str, ...], directory: Path) -> None:
        self._path = directory / FILE
        self._record = _Record(FORMAT, configured, configured)
        self.changed = asyncio.Event()
        try:
            stored = msgspec.json.decode(read_bounded(self._path), type=_Record)
        except (FileNotFoundError, PermissionError):
            return
        except (OSError, msgspec.DecodeError) as error:
            log.warning("the remembered load balancers are not used", file=str(self._path), reason=str(error))
            return
        if (stored.format, stored.configured) == (FORMAT, configured) and stored.addresses:
            self._record = stored

    @property
    def addresses(self) -> tuple[str, ...]:
        return self._record.addresses

    def learn(self, source: str, cluster: str, version: int, ips: Sequence[str]) -> None:
        """Take the list that the load balancer at `source` has sent, unless it is empty or older than the known one.

        All load balancers are expected to receive checks on the same port.
        """
        known = self._record
        if not 1 <= len(ips) <= MEMBERS_MAX or (cluster == known.cluster and version <= known.version):
            return
        port = source.rpartition(":")[2]
        try:
            addresses = tuple(f"{ip}:{port}" for ip in sorted(set(map(ipaddress.IPv4Address, ips))))
        except ValueError as error:
            log.warning("a list of load balancers is not used", load_balancer=source, reason=str(error)[:200])
            return
        self._record = _Record(FORMAT, known.configured, addresses, cluster, version)
        if addresses != known.addresses:
            log.info("the list of load balancers has changed", load_balancers=",".join(addresses))
            self.changed.set()
        try:
            make_directory(self._path.parent, 0o700)
            write_durably(self._path, msgspec.json.encode(self._record))
        except OSError as error:
            log.warning("the load balancers cannot be remembered", file=str(self._path), reason=error.strerror)
