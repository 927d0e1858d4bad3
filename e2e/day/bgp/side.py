"""Puts the site with BGP together with gale, the routing daemons and the clients, and watches the status."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from e2e.comparison.clients import Connection, side_by_side
from e2e.day.bgp.clients import Traffic
from e2e.day.bgp.cluster import Cluster
from e2e.day.bgp.records import PORTS, Absence, RoutedRecords
from e2e.day.bgp.routing import Routing
from e2e.day.bgp.rules import RETURNS_WITHIN_S
from e2e.day.bgp.site import BALANCERS, SERVERS, RoutedSite
from e2e.day.records import GALE
from e2e.day.run import wait_for
from e2e.day.sides import Side

DIRECT_PORTS = f"'( sport = {PORTS['l2']} or sport = {PORTS['l3']} )'"  # This is a filter for ss.


class RoutedSide(Side):
    """A RoutedSide is what an event acts on. `seconds` is the length of an event that can have any length."""

    site: RoutedSite

    def __init__(self, daemon: str, records: RoutedRecords, folder: Path) -> None:
        super().__init__(GALE, records, folder, RoutedSite)
        self.records, self._daemon = records, daemon
        self.seconds = 0.0

    def set_up(self, release: Path | None) -> None:
        """Start everything. gale-lb and gale-node run the code in the folder `release` until they are upgraded."""
        self._build()
        self.routing = Routing(self.site, self._daemon)
        self.callback(self.routing.keep_log)
        for name in (*BALANCERS[:3], *SERVERS[:3]):
            self.site.hosts[name].release = release
        self.product = self.gale = Cluster(self.site)
        for name in self.gale.hosts:
            self.routing.start(name)
        self.gale.set_up()
        self.gale.await_ready()
        self.await_routes(*self.gale.hosts)
        self._watch_gale()

    def start_traffic(self) -> None:
        self.traffic = Traffic(self.site.hosts["client"].namespace, self.records)
        self.callback(self.traffic.stop)

    def await_routes(self, *names: str) -> None:
        """Wait until the router uses these load balancers, whose clients must arrive in native XDP."""
        # Releases before 0.9.0 give a source to a machine only after a minute.
        within_s = RETURNS_WITHIN_S + 60 * any(self.site.hosts[name].release for name in BALANCERS)
        self.expect(f"routes through {', '.join(names)}", lambda: all(map(self.routing.has_routes, names)), within_s)
        for name in names:
            assert " xdp " in (link := self.site.hosts[name].shell("ip link show public")), link

    def expect(self, what: str, is_there: Callable[[], bool], within_s: float) -> None:
        """Wait for something. If it does not come, that is an error, but the day goes on."""
        wait_for(is_there, within_s)
        if not is_there():
            self.report(f"there were no {what} after {within_s:.0f} s")

    def report(self, error: str) -> None:
        self.records.errors.append(f"step {len(self.records.periods) + 1}: {error}")

    @contextmanager
    def absent(self, *names: str) -> Iterator[None]:
        """Record that these machines cannot serve during the block, and wait until they are back."""
        start_s = time.time()
        try:
            yield
            self.gale.await_ready([name for name in names if name in SERVERS])
            if balancers := [name for name in names if name in BALANCERS]:
                self.await_routes(*balancers)
            # Otherwise, a connection that a server's absence has broken would count against a later event.
            side_by_side(Connection.renew, self.traffic.connected_to(*names))
            for name in set(names) & set(SERVERS):
                self._close_dead_sockets(name)
        finally:
            self.records.absences += [Absence(name, start_s, time.time()) for name in names]

    def _close_dead_sockets(self, server: str) -> None:
        """Close a server's connections whose clients gave up while it was absent.

        A real server's idle timeout or keepalives would do that. This one has neither, so that clients can be silent.
        """
        sockets = "ss --no-header --numeric --tcp state established"
        accepted = self.site.hosts[server].shell(f"{sockets} {DIRECT_PORTS}").splitlines()
        alive = {tuple(line.split()[2:4]) for line in self.site.hosts["client"].shell(sockets).splitlines()}
        for service, client in (line.split()[2:4] for line in accepted):
            if (client, service) not in alive:
                self.site.hosts[server].shell(f"{sockets} --kill src '{service}' dst '{client}'")

    def power_on(self, name: str) -> None:
        self.gale.clear_kernel(name)
        self.site.hosts[name].power_on()
        self.routing.start(name)
        self.gale.start(name)
