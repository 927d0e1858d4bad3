"""Parses /etc/hosts and /etc/resolv.conf by the rules of the GNU C library, which skips what it does not understand."""

import re
import socket
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv6Address, ip_address
from itertools import islice

from gale.config.text import marked_encoding

HOSTS_MIB, RESOLV_CONF_MIB = 64, 1
SERVERS_MAX = 3  # The C library ignores further name servers too.
DOMAINS_MAX = 256
MENTIONS_MAX = 10_000  # gale reads this many of the lines in the hosts file that have a name.


@dataclass(frozen=True)
class ResolvConf:
    """A ResolvConf says which name servers to ask, and for which names."""

    servers: tuple[str, ...]
    search: tuple[str, ...]
    options: Mapping[str, int]  # such as {"ndots:": 2, "use-vc": 0}

    @property
    def timeout_s(self) -> int:
        return max(1, min(self.options.get("timeout:", 5), 30))

    @property
    def attempts(self) -> int:
        return max(1, min(self.options.get("attempts:", 2), 5))

    @property
    def turns(self) -> list[tuple[str, int]]:
        """Return the servers in the order in which they get a query, each with the seconds that it has to reply."""
        return [
            (server, max(1, (self.timeout_s << index) // len(self.servers)) if index else self.timeout_s)
            for index, server in enumerate(self.servers)
        ] * self.attempts

    def searches(self, name: str) -> list[list[str]]:
        """Return the full names to try, in groups. A failure of the name servers ends only the present group."""
        if name.endswith("."):
            return [[name]]
        completed = [f"{name}.{domain.strip('.')}".removesuffix(".") + "." for domain in self.search]
        if name.count(".") >= min(self.options.get("ndots:", 1), 15):
            return [[f"{name}."], completed]
        if completed and "." not in name and "no-tld-query" in self.options:
            return [completed]
        return [completed, [f"{name}."]]


def parse_resolv_conf(data: bytes, environment: Mapping[str, str], own_name: str) -> ResolvConf:
    """Parse the file. `own_name` is this machine's host name, whose domain is the default for the search list."""
    servers, options = list[str](), list[str]()
    search = own_name.split(".", 1)[1:]
    for line in _as_utf8(data).decode(errors="replace").split("\n"):
        match [] if line[:1].isspace() else line.split():
            case ["nameserver", address, *_] if len(servers) < SERVERS_MAX:
                with suppress(
                    OSError, ValueError
                ):  # The C library knows all spellings, such as 127.1 and fe80::1%eth0.
                    found = socket.getaddrinfo(address.encode(), None, flags=socket.AI_NUMERICHOST)[0][4]
                    servers.append(socket.getnameinfo(found, socket.NI_NUMERICHOST)[0])
            case ["domain", domain, *_]:
                search = [domain]
            case ["search", *domains] if domains:
                search = domains
            case ["options", *words]:
                options += words
    if "LOCALDOMAIN" in environment:
        search = environment["LOCALDOMAIN"].split()
    matches = re.findall(r"([^\s:]+:?)([0-9]{0,9})\S*", " ".join((*options, environment.get("RES_OPTIONS", ""))))
    values = {option: int(number or 0) for option, number in matches}
    return ResolvConf(tuple(servers or ["127.0.0.1"]), tuple(search[:DOMAINS_MAX]), values)


class HostsFile:
    """A HostsFile searches its text for the names that are asked for. An index of a large blocklist would be huge."""

    def __init__(self, data: bytes) -> None:
        self._text = _as_utf8(data).lower() + b"\n"
        self._known: dict[str, list[str]] = {}

    def addresses(self, name: str) -> list[str]:
        if name not in self._known:
            self._known[name] = list(self._search(name))
        return self._known[name]

    def _search(self, name: str) -> Iterator[str]:
        word = re.escape(name.removesuffix(".").encode())
        # A pattern that begins with plain text is found much faster, so the space before the name is tested after it.
        for mention in islice(re.finditer(rb"%b(?<=\s%b)\.?(?=[\s#]).*" % (word, word), self._text), MENTIONS_MAX):
            before = self._text[self._text.rfind(b"\n", 0, mention.start()) + 1 : mention.start()]
            if b"#" not in before:
                with suppress(ValueError, IndexError):
                    address = ip_address(before.lstrip()[:100].split()[0].decode())
                    yield str(address.ipv4_mapped or address if isinstance(address, IPv6Address) else address)


def _as_utf8(data: bytes) -> bytes:
    encoding = marked_encoding(data)
    return data.decode(encoding, errors="replace").encode() if encoding else data
