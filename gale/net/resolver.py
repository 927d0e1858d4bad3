"""Looks up the addresses of a host name, first in /etc/hosts and then in DNS, without blocking the event loop."""

import asyncio
import os
from collections.abc import Mapping
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING

from gale.core.dns.tracking import Reply

if TYPE_CHECKING:
    import dns.asyncresolver
    import dns.resolver

HOSTS_TTL_S = 5  # A name from /etc/hosts is looked up again after this time.
QUERY_S = 8.0  # One query may take this long, with its retries at all DNS servers.
RECORDS_MAX = 512  # This many records of each type are taken from a reply.
UDP_BYTES = 1_232  # Larger replies come over TCP.


class Resolver:
    """A Resolver uses this machine's DNS servers and search domains, and notices when the two files change.

    Variables in `environment` can name other files.
    """

    def __init__(self, environment: Mapping[str, str] = os.environ) -> None:
        self._hosts_path = Path(environment.get("GALE_HOSTS") or "/etc/hosts")
        self._resolv_conf = Path(environment.get("GALE_RESOLV_CONF") or "/etc/resolv.conf")
        self._lock = asyncio.Lock()
        self._versions: object = None  # of the files that were read last
        self._hosts: dict[str, list[str]] = {}
        self._dns: dns.asyncresolver.Resolver | None = None

    async def look_up(self, name: str) -> Reply:
        """Return the name's IPv4 and IPv6 addresses, or the reason why there are none."""
        try:
            async with self._lock:
                await asyncio.to_thread(self._read_files)
        except OSError as error:
            return Reply(error=f"{error.filename} cannot be read: {error.strerror}")
        if addresses := self._hosts.get(name.removesuffix(".")):
            return Reply(tuple(addresses[:RECORDS_MAX]), HOSTS_TTL_S)
        if self._dns is None:
            return Reply(error=f"{self._hosts_path} does not have it, and {self._resolv_conf} has no valid nameserver")
        return await _ask(self._dns, name)

    def _read_files(self) -> None:
        """Read the files if they have changed. The library is imported only here, because that slows a start down."""
        import dns.asyncresolver
        import dns.exception

        versions = _version(self._hosts_path), _version(self._resolv_conf)
        if versions == self._versions and self._dns:
            return
        self._hosts = parse_hosts(self._hosts_path.read_text(errors="replace")) if versions[0] else {}
        try:
            resolver = dns.asyncresolver.Resolver(str(self._resolv_conf))
        except (dns.exception.DNSException, ValueError):
            self._dns = None
        else:
            resolver.use_edns(0, payload=UDP_BYTES)
            self._dns = resolver
        self._versions = versions


def _version(path: Path) -> object:
    """Return a value that changes when the file does, or None if there is no such file."""
    try:
        status = os.stat(path)
    except FileNotFoundError:
        return None
    return status.st_ino, status.st_mtime_ns, status.st_size


def parse_hosts(text: str) -> dict[str, list[str]]:
    """Return the addresses of each name in a hosts file. Malformed lines are skipped."""
    hosts: dict[str, list[str]] = {}
    for line in text.splitlines():
        words = line.partition("#")[0].split()
        with suppress(ValueError, IndexError):
            address = str(ip_address(words[0]))
            for name in words[1:]:
                hosts.setdefault(name.lower().removesuffix("."), []).append(address)
    return hosts


async def _ask(resolver: "dns.asyncresolver.Resolver", name: str) -> Reply:
    """Ask for the A records, and then for the AAAA records of the name that the search domains have led to."""
    import dns.exception
    import dns.resolver

    servers = ", ".join(map(str, resolver.nameservers))
    try:
        ipv4 = await resolver.resolve(name, "A", search=True, raise_on_no_answer=False, lifetime=QUERY_S)
    except dns.resolver.NXDOMAIN:
        return Reply(error="DNS says that there is no such name", is_negative=True)
    except dns.exception.Timeout:
        return Reply(error=f"no DNS server replies ({servers})")
    except dns.resolver.NoNameservers as error:
        causes = sorted({str(cause)[:100] or type(cause).__name__ for _, _, _, cause, _ in error.kwargs["errors"]})
        return Reply(error=f"all DNS servers fail ({servers}): {', '.join(causes)}")
    except (dns.exception.DNSException, OSError) as error:
        return Reply(error=f"the lookup fails: {type(error).__name__}")
    answers = [ipv4]
    with suppress(dns.exception.DNSException, OSError):
        answers.append(await resolver.resolve(ipv4.qname, "AAAA", raise_on_no_answer=False, lifetime=QUERY_S))
    addresses = tuple(address for answer in answers for address in _addresses(answer))
    if not addresses and len(answers) == 1:
        return Reply(error="it has no A record, and the query for AAAA records fails")
    if not addresses:
        return Reply(error="DNS has no address for it", is_negative=True)
    ttl_s = min(answer.chaining_result.minimum_ttl for answer in answers if answer.rrset)  # It includes aliases.
    return Reply(addresses, ttl_s, lacks_ipv6=len(answers) == 1)


def _addresses(answer: "dns.resolver.Answer") -> list[str]:
    """Return the addresses in an order that does not depend on the reply's, so that the same ones are cut off."""
    texts = sorted(record.address for record in answer.rrset or ())
    return [str(ip_address(text)) for text in texts[:RECORDS_MAX]]
