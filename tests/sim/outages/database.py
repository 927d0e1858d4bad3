"""Simulates a site whose clients write to a database with a primary and a backup."""

import asyncio
from dataclasses import replace

from gale.core.config.config_change import FILE, Change
from gale.core.config.service import read_service
from gale.core.state.commands import Configure
from tests.sim.outages.load_balancer import ADDRESS
from tests.sim.outages.setups import NAMED_SERVERS, A, B, Setup
from tests.sim.outages.site import Site


class Database(Site):
    """A Database is a site with the service "db", whose primary answers checks more slowly than its backup.

    `writers` lists the servers that have had its new clients, in order.
    """

    def __init__(
        self, size: int, agents: bool = False, seed: int = 0, one_network: bool = False, **keys: object
    ) -> None:
        super().__init__(Setup(size, agents, one_network=one_network), seed=seed)
        self.primary, self.backup = (A, B) if agents else NAMED_SERVERS[1:]
        nodes = [self.setup.node(self.primary), {"node": self.setup.node(self.backup), "backup": True}]
        self.table = {"name": "db", "port": 81, "target_port": 80, "addresses": [ADDRESS], "nodes": nodes} | keys
        self.shared = replace(self.shared, services=(*self.shared.services, read_service(self.table)))
        self.writers: list[str] = []
        self.kernel_changed = self._note_writers
        answer = self.servers.answer

        async def slow_answer(target, *arguments):
            await asyncio.sleep(0.5 * (target.address == self.primary))
            return await answer(target, *arguments)

        self.servers.answer = slow_answer

    def _note_writers(self) -> None:
        for lb in self.lbs.values():
            if lb.is_running and (lb is self.forwarder() or not self.holders):
                self.writers += sorted(lb.servers_in_use("db") - set(self.writers[-1:]))

    def configure(self, **keys: object) -> None:
        self.command(Configure(0, Change(FILE, (read_service(self.table | keys),))))

    def fail_over(self) -> None:
        self.crash_web_server(self.primary)
        self.wait(10)
        assert self.usable_servers("db") == {self.backup}
        self.revive_server(self.primary)
        self.wait(10)

    def restart_all(self) -> None:
        for role, lb in self.lbs.items():
            if lb.is_running:
                self.cut_power(role)
        self.wait(2)
        self.repair()
        self.wait(20)

    def assert_stayed(self) -> None:
        assert (self.writers, self.usable_servers("db")) == ([self.primary, self.backup], {self.backup})
