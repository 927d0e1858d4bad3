"""Finds published ports that pass their health checks although the firewall keeps clients' packets from them.

A check is a connection of this machine, which passes the chain OUTPUT. Clients' packets for the same port are forwarded
from an alias (bpf/hairpin/published_ports.c), so the chain FORWARD may drop them.
"""

import asyncio
from collections.abc import Collection
from contextlib import suppress

from gale.core.machine.local_networks import ALIASES
from gale.core.text.listing import join_some
from gale.dataplane.hairpin.hairpin import Endpoint
from gale.dataplane.settings import DataplaneSettings
from gale.lb.checks.syn_probe import ask_for_options
from gale.linux.host.sysctls import read_sysctl

PORTS_PER_ROUND = 32
FORWARDING = {4: "net/ipv4/ip_forward", 6: "net/ipv6/conf/all/forwarding"}


class PublishedPorts:
    """PublishedPorts probes the TCP servers on this machine in turns, as long as the machine forwards packets."""

    def __init__(self) -> None:
        self._turn = 0
        self._blocked = set[Endpoint]()

    async def probe(self, servers: Collection[Endpoint], settings: DataplaneSettings) -> str:
        """Probe the next few servers, and return a line about all that are blocked, or an empty string."""
        versions = {version for version, name in FORWARDING.items() if servers and read_sysctl(name)}
        wanted = sorted(server for server in servers if server[2] == "tcp" and _version(server) in versions)
        self._turn = self._turn + PORTS_PER_ROUND if self._turn + PORTS_PER_ROUND < len(wanted) else 0
        probed = wanted[self._turn : self._turn + PORTS_PER_ROUND]
        results = await asyncio.gather(*(_is_blocked(server, settings) for server in probed))
        self._blocked = self._blocked.intersection(wanted).difference(probed)
        self._blocked.update(server for server, is_blocked in zip(probed, results, strict=True) if is_blocked)
        return _describe(sorted(self._blocked)) if self._blocked else ""


async def _is_blocked(server: Endpoint, settings: DataplaneSettings) -> bool:
    """Return whether a server accepts this machine's own connections, but neither before nor after that a client's."""
    source = (settings.source_address6 if _version(server) == 6 else settings.source_address) or ""

    async def accepts(as_client: bool) -> bool:
        with suppress(OSError):
            return await ask_for_options(source, *server[:2], as_client=as_client) is not None
        return False

    return not await accepts(as_client=True) and await accepts(as_client=False) and not await accepts(as_client=True)


def _version(server: Endpoint) -> int:
    return 6 if ":" in server[0] else 4


def _describe(blocked: list[Endpoint]) -> str:
    ports = join_some(list(dict.fromkeys(str(port) for _, port, _ in blocked)), 3)
    aliases = " and ".join(str(ALIASES[version]) for version in sorted(set(map(_version, blocked))))
    return (
        f"published port {ports} answers this machine, but not its clients: let the firewall's chain FORWARD, or"
        f" Docker's DOCKER-USER, accept packets from and to {aliases}"
    )
