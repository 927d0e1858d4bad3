"""Looks up the addresses of a host name as the C library does: first in /etc/hosts, and then in DNS.

The C library itself cannot do the job, because it reports no TTL, reads only the files in /etc, and blocks.
tests/packet/test_resolver.py compares the two.
"""

import asyncio
import errno
import os
import socket
from collections.abc import Collection, Mapping
from dataclasses import replace
from importlib import import_module
from ipaddress import ip_address
from pathlib import Path

from gale.core.config.service import ip_version
from gale.core.dns.tracking import RECORDS_MAX, Reply
from gale.net.resolver_files import HOSTS_MIB, RESOLV_CONF_MIB, HostsFile, parse_resolv_conf
from gale.runtime.files import read_bounded

HOSTS_TTL_S = 5  # A name from /etc/hosts is looked up again after this time.


class Resolver:
    """A Resolver uses this machine's DNS servers and search domains, and notices when the two files change.

    Variables in `environment` can name other files.
    """

    def __init__(self, environment: Mapping[str, str] = os.environ) -> None:
        self._environment = environment
        self._paths = (
            Path(environment.get("GALE_HOSTS") or "/etc/hosts"),
            Path(environment.get("GALE_RESOLV_CONF") or "/etc/resolv.conf"),
        )
        self._lock = asyncio.Lock()
        self._versions: object = None  # of the files that were read last
        self._hosts = HostsFile(b"")
        self._conf = parse_resolv_conf(b"", {}, "")
        self._unreadable: list[str] = []  # These are the reasons why files count as empty.

    async def look_up(self, name: str, versions: Collection[int]) -> Reply:
        """Return the name's addresses of these IP versions, or the reason why there are none."""
        async with self._lock:
            addresses = await asyncio.to_thread(self._listed, name)
        listed = [address for address in addresses if ip_version(address) in versions]
        from_hosts = Reply(tuple(listed[:RECORDS_MAX]), HOSTS_TTL_S)
        # Debian lists the machine's own name at 127.0.1.1, which is of no use to a load balancer.
        if not all(ip_address(address).is_loopback for address in listed):
            return from_hosts
        from gale.net.dns_client import DnsClient

        reply = await DnsClient(self._conf).search(name, versions)
        if reply.addresses:
            return reply
        if listed:
            return from_hosts
        return replace(reply, error="; ".join((reply.error, *self._unreadable))) if reply.error else reply

    def _listed(self, name: str) -> list[str]:
        self._read_files()
        return self._hosts.addresses(name)

    def _read_files(self) -> None:
        """Read the files if they have changed. The DNS library is imported only here, because it slows a start down."""
        import_module("gale.net.dns_client")
        versions = *map(_version, self._paths), socket.gethostname()
        if versions == self._versions:
            return
        contents, unreadable = [], []
        must_retry = False
        for path, mebibytes in zip(self._paths, (HOSTS_MIB, RESOLV_CONF_MIB), strict=True):
            try:
                contents.append(read_bounded(path, mebibytes))
            except OSError as error:
                contents.append(b"")
                must_retry |= error.errno not in (errno.EFBIG, errno.ENOENT)
                unreadable.append(f"{path} cannot be read: {error.strerror}")
        self._hosts = HostsFile(contents[0])
        self._conf = parse_resolv_conf(contents[1], self._environment, socket.gethostname())
        self._versions, self._unreadable = None if must_retry else versions, unreadable


def _version(path: Path) -> object:
    """Return a value that changes when the file does."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_ino, status.st_ctime_ns, status.st_size
