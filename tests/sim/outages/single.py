"""Runs a real gale on one machine that never fails. The histories compare the cluster with it."""

import asyncio
import random
from dataclasses import replace
from typing import TYPE_CHECKING

import gale
from gale.codec.log import LogCodec
from gale.core.cluster.handshake import Hello
from gale.core.health.checks.data_paths import OwnSources
from gale.core.state.commands import Announce
from gale.lb.changes.hostnames import HostnameLookups
from gale.raft.consensus import RaftConsensus
from gale.runtime.log import Refusals
from tests.sim.disk import Drive, SimDisk
from tests.sim.machine import SimClock
from tests.sim.network import Network
from tests.support.control_loop import ControlLoop
from tests.support.fakes import MemoryDataplane

if TYPE_CHECKING:
    from tests.sim.outages.site import Site

IP = "10.0.0.9"


class SingleLoadBalancer:
    """A SingleLoadBalancer has the site's services and reaches all of its servers. It needs no floating address."""

    def __init__(self, site: "Site") -> None:
        self.loop = site.world.make_loop("single")
        self.kernel = MemoryDataplane()
        self._task = self.loop.create_task(self._run(site))

    async def _run(self, site: "Site") -> None:
        address, rng, clock = f"{IP}:9090", random.Random(0), SimClock(site.world)
        clock.on_s = -100.0
        shared = replace(site.shared, floating=())
        host = Network(site.world, rng, 0.001, 1e9).attach(address, self.loop)
        hello, disk = Hello(address, (address,), shared, False), SimDisk(Drive(rng), "/state")
        self.consensus = RaftConsensus(hello, disk, LogCodec(), host, clock, Refusals("refused"), False)
        me = Announce(0, address, f"{IP}:5555", gale.__version__, shared, False, False, (address,))
        controller = ControlLoop(me, self.consensus, self.kernel, clock)
        self.heartbeats = controller.heartbeats
        checks = controller.node_checks(lambda: OwnSources(IP, "", frozenset()), site.servers.answer)
        lookups = HostnameLookups(controller.local, controller.scheduler, controller.health, site.servers.look_up)
        controller.features += [controller.configurator(), lookups, checks]
        await self.consensus.start(changed=controller.scheduler.wake, status_changed=controller.scheduler.hurry)
        await asyncio.gather(controller.run(), checks.run())
