"""Reports services at addresses that no load balancer has, where clients' packets may never arrive."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from ipaddress import ip_address

from gale.contracts import Clock
from gale.core.conditions import Condition
from gale.core.config.shared_config import SharedConfig
from gale.core.machine.hosts import Host, fixed_addresses, is_on_link, unassigned_address_warning
from gale.core.state.cluster_state import ClusterState
from gale.core.text.listing import abridged
from gale.lb.loop.feature import Feature
from gale.linux.netlink import dumps
from gale.linux.ports import listening
from gale.runtime.runner import in_slices

PAUSE_MS = 3_000  # This is the shortest pause between two rounds.
PAUSE_MAX_MS = 15_000
PAUSE_FACTOR = 20  # A round over thousands of addresses is followed by a pause that is this many times as long.
NAMED_MAX = 3  # The problem's text names at most this many addresses.
UNASSIGNED = Condition("service addresses")


def describe_host(public: tuple[str, ...], sockets: bool) -> Host:
    """Read this machine's addresses and, if `sockets` is true, its listening sockets. Raises HostError."""
    usable = (assigned for assigned in dumps.addresses() if not _is_local(assigned.address))
    interfaces = tuple(f"{assigned.address}/{assigned.prefix}" for assigned in usable)
    return Host("", "", interfaces, public, frozenset(listening() if sockets else ()))


def _is_local(address: str) -> bool:
    parsed = ip_address(address)
    return parsed.is_loopback or parsed.is_link_local


def _pause_ms(round_ms: int) -> int:
    return min(max(PAUSE_MS, PAUSE_FACTOR * round_ms), PAUSE_MAX_MS)


class UnassignedAddressMonitor(Feature):
    """This feature reports service addresses that are neither floating nor on any load balancer's interface.

    Routers may send such an address to the load balancers, which gale cannot see until a client arrives. So only an
    address in the load balancers' own subnet is a problem, and any other is a note in the status. Both end when the
    first client arrives.
    """

    name = "service addresses"

    def __init__(self, clock: Clock, ask_hosts: Callable[[bool, bool], Awaitable[Sequence[Host]]]) -> None:
        super().__init__(clock)
        self._ask_hosts = ask_hosts
        self._shared: SharedConfig | None = None
        # For each address, this is its services' flow count when it was found missing.
        self._baselines: dict[str, int] | None = None
        self._reached = set[str]()  # Clients have arrived at these addresses.
        self.found: Mapping[str, str] = {}  # For each unassigned address, this says what it means for clients.
        self._rounds = self.add_job(self._update_findings, _pause_ms)

    def step(self, state: ClusterState) -> None:
        if state.shared is not self._shared:
            self._shared = state.shared
            self._rounds.request()

    async def _update_findings(self) -> None:
        """Ask all load balancers for their addresses, and update the findings."""
        state = self._state
        fixed = fixed_addresses(state.shared)
        self._reached &= fixed.keys()
        missing = fixed.keys() - self._reached
        hosts = await self._ask_hosts(False, False) if missing else ()
        missing -= {address for host in hosts for address in host.addresses}
        if missing:  # Counting takes longer, so it is asked for only now.
            hosts = await self._ask_hosts(False, True)
        if any(host.error and host.address in state.voters() for host in hosts):
            missing &= self.found.keys()  # The load balancer that does not respond may have the other addresses.
        else:
            await self._record_clients(state.shared, {address: fixed[address] for address in missing}, hosts)
        found: dict[str, str] = {}
        problems: list[str] = []
        async for address in in_slices(sorted(missing - self._reached)):
            found[address] = unassigned_address_warning(address, fixed[address], hosts)
            if is_on_link(address, hosts):
                problems.append(found[address])
        self.found = found
        self._conditions.report(UNASSIGNED.because("; ".join(abridged(problems, NAMED_MAX, "addresses"))))

    async def _record_clients(
        self, shared: SharedConfig, missing: Mapping[str, Sequence[str]], hosts: Sequence[Host]
    ) -> None:
        """Find the addresses whose services have had new flows since the address was first missed.

        The counters outlive gale-lb, so at its start all earlier flows count."""
        baselines = {}
        async for address, names in in_slices(missing.items()):
            # The counters are those of a whole service, so they prove nothing if it has another address that works.
            alone = [name for name in names if all(other in missing for other in shared.by_name[name].addresses)]
            flows = sum(host.flows.get(name, 0) for host in hosts for name in alone)
            baselines[address] = 0 if self._baselines is None else min(flows, self._baselines.get(address, flows))
            if flows > baselines[address]:
                self._reached.add(address)
        self._baselines = baselines
