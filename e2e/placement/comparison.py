"""Lets every client of a site try every server, and compares gale's results with those of ordinary proxies.

Clients and servers are on other machines, on both load balancers, in containers of Docker or Podman, on macvlans and on
bridges. Each pair tries a TCP transfer, a small datagram and a large one, in both IP versions. HAProxy and nginx go
first, and gale has to pass whatever they pass, before and after a move of its address. A large datagram may be sent
four times, because the first ones may only discover the path MTU.
"""

import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import product
from typing import NamedTuple

from e2e.placement.endpoints import LARGE_DATAGRAM, LARGE_TRIES, SILENCE_S, connect, exchange, transfer
from e2e.placement.proxies import serving_by_proxies
from e2e.placement.site import Place, Site

AT_ONCE = 48
SHORT_SILENCE_S = 3.0
"""Clients give up this soon where many of them are expected to fail."""
TCP, UDP, LARGE_UDP = TRIALS = "TCP", "UDP", "large UDP"


class Case(NamedTuple):
    """A Case is one trial of one path. Its places are named by their kind and by the role of their machine."""

    client: str
    server: str
    version: int
    trial: str


Results = dict[Case, bool]


def label(place: Place, holder: str) -> str:
    return f"{place.kind}, {'holder' if place.machine == holder else 'standby'}" if place.machine else place.kind


def _paths(site: Site) -> Iterator[tuple[Place, Place, tuple[str, int]]]:
    for client, (server, port), address in product(site.clients, site.ports.items(), site.addresses):
        yield client, server, (address, port)


def _case(client: Place, server: Place, address: str, trial: str, holder: str) -> Case:
    return Case(label(client, holder), label(server, holder), 6 if ":" in address else 4, trial)


def _works(trial: Callable[[], object]) -> bool:
    try:
        trial()
    except OSError:
        return False
    return True


def _in_parallel(trials: dict[Case, Callable[[], object]]) -> Results:
    with ThreadPoolExecutor(AT_ONCE) as threads:
        return dict(zip(trials, threads.map(_works, trials.values()), strict=True))


def _try(client: Place, server: Place, to: tuple[str, int], trial: str, mtu: int, silence_s: float) -> None:
    kind = socket.SOCK_STREAM if trial == TCP else socket.SOCK_DGRAM
    with connect(client.namespace, to, kind, silence_s=silence_s) as connection:
        if trial == TCP:
            transfer(connection, server.name)
        elif trial == UDP:
            exchange(connection, server.name)
        else:
            for size in sorted({LARGE_DATAGRAM, mtu + 2_500}, reverse=True):
                exchange(connection, server.name, size, size, LARGE_TRIES)


def try_all(site: Site, holder: str, silence_s: float, only: Callable[[Case], bool] = lambda case: True) -> Results:
    """Make each trial on each path, with a new connection."""
    trials: dict[Case, Callable[[], object]] = {
        _case(client, server, to[0], trial, holder): partial(_try, client, server, to, trial, site.setup.mtu, silence_s)
        for trial in TRIALS
        for client, server, to in _paths(site)
    }
    return _in_parallel({case: trial for case, trial in trials.items() if only(case)})


@contextmanager
def kept_connections(site: Site, holder: str, working: Results) -> Iterator[Callable[[], Results]]:
    """Open a TCP connection on each path that works, and yield a function that uses them all again."""
    paths = {_case(client, server, to[0], TCP, holder): (client, server, to) for client, server, to in _paths(site)}
    uses: dict[Case, Callable[[], object]] = {}

    def open_one(case: Case) -> None:
        client, server, to = paths[case]
        connection = stack.enter_context(connect(client.namespace, to))
        transfer(connection, server.name, 10)
        uses[case] = partial(transfer, connection, server.name)

    with ExitStack() as stack:
        opened = _in_parallel({case: partial(open_one, case) for case in paths if working.get(case)})
        yield lambda: opened | _in_parallel(uses)


def with_roles_swapped(case: Case) -> Case:
    def swapped(name: str) -> str:
        return name.replace("holder", "standby") if "holder" in name else name.replace("standby", "holder")

    return case._replace(client=swapped(case.client), server=swapped(case.server))


@dataclass
class Comparison:
    """A Comparison has the results of the proxies, and those of gale in each phase of the test."""

    proxies: Results = field(default_factory=dict)
    gale: dict[str, Results] = field(default_factory=dict)
    kept: Results = field(default_factory=dict)
    """This says which connections have survived the move. They are named by the roles before it."""

    def faults(self) -> list[str]:
        """Return a line for each case that the proxies serve and gale does not."""
        lines = [
            f"{phase}: {case}"
            for phase, results in self.gale.items()
            for case, works in results.items()
            if self.proxies[case] and not works
        ]
        lost = [case for case, works in self.kept.items() if not works and self.proxies[with_roles_swapped(case)]]
        return lines + [f"lost in the move: {case}" for case in lost]


def compare(site: Site) -> Comparison:
    """Try every case with the proxies, then with gale, and again after its address has moved. gale keeps running."""
    with serving_by_proxies(site, site.machines[0]):
        comparison = Comparison(try_all(site, site.machines[0], SHORT_SILENCE_S))
    served = {case.server for case, works in comparison.proxies.items() if works}

    def try_gale(holder: str) -> Results:
        with suppress(AssertionError):  # A member that never becomes healthy shows in the results.
            site.await_members([server for server in site.servers if label(server, holder) in served])
        return try_all(site, holder, SILENCE_S, comparison.proxies.__getitem__)

    site.start_gale()
    holder = site.holder()
    comparison.gale["at first"] = try_gale(holder)
    if site.setup.floating:
        with kept_connections(site, holder, comparison.gale["at first"]) as use_again:
            holder = site.move()
            comparison.kept = use_again()
        comparison.gale["after the move"] = try_gale(holder)
    return comparison
