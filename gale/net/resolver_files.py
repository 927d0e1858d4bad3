"""Parses /etc/hosts and /etc/resolv.conf by the rules of the GNU C library, which skips what it does not understand."""

import re
import socket
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv6Address, ip_address

from gale.config.text import marked_encoding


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
    for line in _lines(data):
        match [] if line[:1].isspace() else line.split():
            case ["nameserver", address, *_]:
                with suppress(
                    OSError, ValueError
                ):  # The C library knows all spellings, such as 127.1 and fe80::1%eth0.
                    found = socket.getaddrinfo(address, None, flags=socket.AI_NUMERICHOST)[0][4]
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
    return ResolvConf(tuple(servers or ["127.0.0.1"]), tuple(search), values)


def parse_hosts(data: bytes) -> dict[str, list[str]]:
    """Return the addresses of each name in a hosts file."""
    hosts: dict[str, list[str]] = {}
    for line in _lines(data):
        words = line.partition("#")[0].split()
        with suppress(ValueError, IndexError):
            address = ip_address(words[0])
            if isinstance(address, IPv6Address):
                address = address.ipv4_mapped or address
            for name in words[1:]:
                hosts.setdefault(name.lower().removesuffix("."), []).append(str(address))
    return hosts


def _lines(data: bytes) -> list[str]:
    return data.decode(marked_encoding(data) or "utf-8", errors="replace").split("\n")
