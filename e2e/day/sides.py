"""Puts a site together with its product, servers and clients, and watches who holds the address."""

import json
import re
import shutil
import threading
import time
from collections.abc import Callable, Container
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from e2e.day.clients import SiteClients, kinds
from e2e.day.products import product_at, services_at
from e2e.day.records import GALE, GUEST, Move, Records, Resources, Status
from e2e.day.servers import Servers
from e2e.day.site import BALANCERS, GATEWAYS, Site
from tests.support.evidence import LogFolder
from tests.support.helpers import process_usage
from tests.support.labs import lab_prefix


class Side(ExitStack):
    """A Side is one product's half of the comparison. On exit, it copies its logs to `folder` and removes its site."""

    def __init__(self, name: str, records: Records, folder: Path, site: type[Site] = Site) -> None:
        super().__init__()
        self.name, self._records, self._folder = name, records, folder
        self.site = site(lab_prefix(f"day-{name}"))
        self.clients: dict[str, SiteClients] = {}
        self.holder, self.has_staging = "", False

    def set_up(self, release: Path | None) -> None:
        """Start everything but the clients. gale-lb runs the code in the folder `release` until it is upgraded."""
        self._build()
        self.servers = Servers(self.site, self)
        for name in BALANCERS:
            self.site.hosts[name].release = release
        self.product = product_at(self.site, self.name)
        self.product.set_up(*services_at(self.site))
        self.product.await_ready()
        for name in BALANCERS:
            self.servers.start_local_proxy(name)
        self._kinds = kinds(self.site, self.servers)
        self.callback(self.stop_clients)
        self._watch()

    def start_clients(self, except_for: Container[str] = (), *, on_guest: bool = False) -> None:
        for kind in self._kinds:
            if kind.name not in self.clients and kind.name not in except_for and on_guest == (kind.machine == GUEST):
                self.clients[kind.name] = SiteClients(self.site, self.name, kind, self._records)

    def stop_clients(self, machine: str = "") -> None:
        """Stop the clients that run on this machine or depend on it, or else all."""
        for name, clients in list(self.clients.items()):
            if machine in ("", clients.machine, GATEWAYS.get(clients.machine)):
                self.clients.pop(name).stop()

    def shut_down(self, name: str) -> None:
        self.stop_clients(name)
        self.product.stop(name)
        self.site.hosts[name].kill_everything()
        self.product.power_off(name)

    def power_off(self, name: str) -> None:
        """Cut a load balancer's power. No product can serve the clients that depend on it, so they stop as well."""
        self.stop_clients(name)
        self.product.power_off(name)

    def power_on(self, name: str) -> None:
        self.product.clear_kernel(name)
        self.site.power_on(name)
        self.servers.start_unbound(name)
        self.product.start(name)

    def boot(self, name: str) -> None:
        self.power_on(name)
        self.finish_boot(name)

    def finish_boot(self, name: str) -> None:
        self.product.await_ready()
        self.servers.start_local_proxy(name)
        self.start_clients()

    def _build(self) -> None:
        self.site.down()
        self.callback(self.site.down)
        self.site.build()
        self.callback(self._keep_logs)

    def _keep_logs(self) -> None:
        logs = self.site.store.directory / "logs"
        shutil.copytree(logs, self._folder / self.name, dirs_exist_ok=True)
        self._records.errors += LogFolder(logs).new_tracebacks()

    def _watch(self) -> None:
        self._repeat(0.1, self._record_holder)
        if self.name == GALE:
            self._watch_gale()

    def _watch_gale(self) -> None:
        for name in (lb.name for lb in self.site.topology.lbs):
            self._repeat(1, partial(self._record_status, name))
            self._repeat(10, partial(self._record_resources, name))

    def _repeat(self, interval_s: float, work: Callable[[], None]) -> None:
        """Call `work` in a thread, until the end of the day."""
        is_over = threading.Event()

        def repeat() -> None:
            while not is_over.wait(interval_s):
                work()

        thread = threading.Thread(target=repeat, daemon=True)
        thread.start()
        self.callback(thread.join)
        self.callback(is_over.set)

    def _record_holder(self) -> None:
        if (holder := self.product.holder() or self.holder) != self.holder:
            self.holder = holder
            self._records.moves.append(Move(self.name, time.time(), holder))

    def _record_status(self, name: str) -> None:
        code, text = self.product.get(name, "/page.json")
        if code == 200:
            page = json.loads(text)
            problems = [problem["text"] for problem in page["problems"]]
            self._records.statuses.append(Status(name, time.time(), page["impact"], problems))

    def _record_resources(self, name: str) -> None:
        host, (code, text) = self.site.hosts[name], self.product.get(name, "/metrics")
        if code == 200:
            flows = round(sum(map(float, re.findall(r"(?m)^gale_service_open_connections\S* (\S+)", text))))
            with suppress(FileNotFoundError, ProcessLookupError):  # An event may just have stopped it.
                used, lines = process_usage(host.daemon_pid), host.log.read_text().count("\n")
                sample = Resources(name, time.time(), used.resident / 1e6, used.descriptors, flows, lines)
                self._records.resources.append(sample)
