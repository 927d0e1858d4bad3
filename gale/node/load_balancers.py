"""Learns the list of load balancers from a cluster that manages it, and remembers it across restarts.

The addresses in node.toml are then only the first contacts. All of them may have been removed by the next start.

While no load balancer on the list answers, the agent reports to those addresses as well, because the cluster may have
been rebuilt there. The machine at such an address may also have been removed or given up, so its list is taken only if
it is newer than the known one. A machine of an unrelated cluster fails at TLS, which a managed list requires.
"""

import asyncio
import ipaddress
import os
from collections.abc import Sequence
from pathlib import Path

import msgspec
import structlog

from gale.config.limits import limited_json
from gale.core.cluster.lost_majority import supersedes
from gale.core.cluster.membership import MEMBERS_MAX
from gale.errors import HostError
from gale.runtime.files import make_directory, read_bounded, write_durably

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
        self._falls_back = False
        self.changed = asyncio.Event()
        try:
            stored = msgspec.json.decode(limited_json(read_bounded(self._path)), type=_Record)
        except (FileNotFoundError, PermissionError):
            return
        except (OSError, msgspec.DecodeError) as error:
            log.warning("the remembered load balancers are not used", file=str(self._path), reason=str(error))
            return
        if (stored.format, stored.configured) == (FORMAT, configured) and stored.addresses:
            self._record = stored

    @property
    def addresses(self) -> tuple[str, ...]:
        """Return the load balancers to report to now."""
        return (*self.listed, *self.fallbacks) if self._falls_back else self.listed

    @property
    def listed(self) -> tuple[str, ...]:
        """Return the cluster's list, or that of node.toml if no cluster has sent one."""
        return self._record.addresses

    @property
    def fallbacks(self) -> tuple[str, ...]:
        """Return the addresses of node.toml that are not on the list."""
        return tuple(address for address in self._record.configured if address not in self.listed)

    def fall_back(self, is_needed: bool) -> None:
        """Start or stop reporting to the fallbacks as well."""
        if not self.fallbacks or is_needed == self._falls_back:
            return
        self._falls_back = is_needed
        self.changed.set()
        if is_needed:
            log.warning("no known load balancer answers: also trying node.toml", addresses=",".join(self.fallbacks))

    def learn(self, source: str, cluster: str, version: int, ips: Sequence[str]) -> None:
        """Take the list that the load balancer at `source` has sent, unless it is empty or older than the known one.

        All load balancers are expected to receive checks on the same port.
        """
        known = self._record
        if not 1 <= len(ips) <= MEMBERS_MAX or (cluster == known.cluster and version <= known.version):
            return
        if source not in known.addresses and cluster != known.cluster and not supersedes(cluster, known.cluster):
            return
        port = source.rpartition(":")[2]
        try:
            addresses = tuple(f"{ip}:{port}" for ip in sorted(set(map(ipaddress.IPv4Address, ips))))
        except ValueError as error:
            log.warning("a list of load balancers is not used", load_balancer=source, reason=str(error)[:200])
            return
        self._record = _Record(FORMAT, known.configured, addresses, cluster, version)
        if addresses != known.addresses:
            self._falls_back = False
            log.info("the list of load balancers has changed", load_balancers=",".join(addresses))
            self.changed.set()
        try:
            make_directory(self._path.parent, 0o700)
            write_durably(self._path, msgspec.json.encode(self._record))
        except OSError as error:
            log.warning("the load balancers cannot be remembered", file=str(self._path), reason=error.strerror)
