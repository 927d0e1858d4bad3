"""Simulates the servers of a site: their machines, programs, agents and DNS records."""

import asyncio
import errno
from collections.abc import Collection, Iterable

from gale.core.dns.tracking import Reply
from gale.core.health.checks.tally import CheckTarget
from gale.net.probe import Result

ROUND_TRIP_S = 0.001
WEB_PORT, PATRONI_PORT = 80, 8008
HOST_NAME = "app.example.com"


class Servers:
    """Servers is the truth about the servers. Each of them runs a web server and a database."""

    def __init__(self, addresses: Iterable[str], off: Iterable[str] = (), named: str = "") -> None:
        self.addresses = tuple(addresses)
        self.off = set(off)  # These machines answer nothing.
        self.crashed = set[str]()  # The web server of these refuses connections.
        self.without_agent = set[str]()
        self.primaries = set(self.addresses)  # Their databases claim to be the primary.
        self.named = named  # the address of HOST_NAME

    async def answer(self, target: CheckTarget, timeout_s: float, is_reached: bool = True) -> Result:
        """Answer a probe as gale.net.probe would report it."""
        server, check = target.address, target.check
        if not is_reached or server in self.off:
            timeout_s = check.timeout_ms / 1_000 or timeout_s
            await asyncio.sleep(timeout_s)
            return Result(f"no answer within {timeout_s:.3g} s", error_number=errno.ETIMEDOUT)
        await asyncio.sleep(ROUND_TRIP_S)
        if check.tcp == WEB_PORT and server in self.crashed:
            return Result("Connection refused", error_number=errno.ECONNREFUSED)
        if check.role and server not in self.primaries:
            return Result('unexpected answer: "role:slave"')
        if check.http and check.port == PATRONI_PORT and server not in self.primaries:
            return Result("the answer is 503 Service Unavailable")
        return Result()

    async def look_up(self, name: str, versions: Collection[int], is_reached: bool = True) -> Reply:
        await asyncio.sleep(ROUND_TRIP_S if is_reached else 1)
        return Reply((self.named,), ttl_s=1) if is_reached else Reply(error="no name server answers")
