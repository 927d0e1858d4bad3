"""Watches for services at addresses that no load balancer has, so that no client's packet may ever arrive."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from ipaddress import ip_address

from gale.contracts import Clock
from gale.core.hosts import Host, fixed_addresses, is_on_link, unheld_text
from gale.core.shared import SharedConfig
from gale.core.state import ClusterState
from gale.errors import DataplaneError
from gale.lb.feature import Feature
from gale.linux.netlink import dumps
from gale.linux.ports import listening
from gale.slices import in_slices

ROUND_MS = 3_000
NAMED_MAX = 3  # addresses in the problem's text


def describe_host(public: tuple[str, ...], sockets: bool) -> Host:
    """Read this machine's addresses, and if asked the sockets of its programs. Raises HostError."""
    usable = (each for each in dumps.addresses() if not _is_local(each.address))
    interfaces = tuple(f"{each.address}/{each.prefix}" for each in usable)
    return Host("", "", interfaces, public, frozenset(listening() if sockets else ()))


def _is_local(address: str) -> bool:
    parsed = ip_address(address)
    return parsed.is_loopback or parsed.is_link_local


class UnheldAddresses(Feature):
    """Reports service addresses that are neither floating nor on any load balancer's interface.

    Routers may send such an address to the load balancers, which gale cannot see until a client arrives. So only an
    address in the load balancers' own subnet is a problem. Any other is a note in the status.
    Both end with the first client."""

    name = "service addresses"

    def __init__(self, clock: Clock, ask_hosts: Callable[[bool, Iterable[str]], Awaitable[Sequence[Host]]]) -> None:
        self._clock, self._ask_hosts = clock, ask_hosts
        self._task: asyncio.Task[None] | None = None
        self._shared: SharedConfig | None = None
        self._due_ms = 0
        self._flows: dict[str, int] | None = None  # address -> its services' flows when it was found
        self._reached = set[str]()  # addresses at which clients have arrived
        self.found: Mapping[str, str] = {}  # address -> what it means for clients
        self._problem = ""

    def step(self, state: ClusterState) -> None:
        idle = self._task is None or self._task.done()
        if idle and (state.shared is not self._shared or self._clock.monotonic_ms() >= self._due_ms):
            self._shared, self._due_ms = state.shared, self._clock.monotonic_ms() + ROUND_MS
            self._task = asyncio.get_running_loop().create_task(self._look(state))
        if self._problem:
            raise DataplaneError(self._problem)

    def close(self) -> None:
        if self._task:
            self._task.cancel()

    async def _look(self, state: ClusterState) -> None:
        fixed = fixed_addresses(state.shared)
        self._reached &= fixed.keys()
        hosts = await self._ask_hosts(False, ()) if fixed.keys() - self._reached else ()
        if any(host.error and host.address in state.voters() for host in hosts):
            self._publish({address: fixed[address] for address in self.found if address in fixed}, hosts)
            return  # The load balancer that is silent may have the address.
        missing = fixed.keys() - self._reached - {address for host in hosts for address in host.addresses}
        # The counters are those of a whole service, so they prove nothing if it has another address that works.
        services = state.shared.by_name
        alone = {name for address in missing for name in fixed[address] if missing.issuperset(services[name].addresses)}
        counted = await self._ask_hosts(False, sorted(alone)) if alone else ()
        if any(host.error and host.address in state.voters() for host in counted):
            return
        flows = {a: sum(host.flows.get(name, 0) for host in counted for name in fixed[a]) for a in missing}
        first = dict.fromkeys(missing, 0) if self._flows is None else {**flows, **self._flows}
        self._flows = {address: min(first[address], flows[address]) for address in missing}
        self._reached |= {address async for address in in_slices(missing) if flows[address] > first[address]}
        self._publish({address: fixed[address] for address in sorted(missing - self._reached)}, hosts)

    def _publish(self, unheld: Mapping[str, Sequence[str]], hosts: Sequence[Host]) -> None:
        self.found = {address: unheld_text(address, services, hosts) for address, services in unheld.items()}
        lines = [text for address, text in self.found.items() if is_on_link(address, hosts)]
        more = f"; and {len(lines) - NAMED_MAX} more addresses" if len(lines) > NAMED_MAX else ""
        self._problem = "; ".join(lines[:NAMED_MAX]) + more
