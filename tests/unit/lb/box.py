"""Provides a load balancer in memory, whose control loop a test drives step by step."""

import asyncio

import gale
from gale.core.config.shared_config import HealthPolicy, Service, SharedConfig
from gale.core.state.cluster_state import NodeInfo, Phase
from gale.core.state.commands import Announce
from gale.lb.api.operations import Operations
from gale.lb.checks.heartbeats import HeartbeatReceiver
from tests.support.control_loop import ControlLoop
from tests.support.fakes import ManualClock, MemoryConsensus, MemoryDataplane

ME = "10.0.0.1:9090"
SHARED = SharedConfig(HealthPolicy(3, 3_000, 1, 10_000), (Service("default", 8080, 80),))
WEB, DB = NodeInfo("web", "10.1.0.1"), NodeInfo("db", "10.1.0.2")


class Box:
    """A load balancer in memory. `steps` takes as many steps of the loop as needed, 50 ms each."""

    def __init__(self, version: str = gale.__version__) -> None:
        self.consensus, self.dataplane, self.clock = MemoryConsensus(ME), MemoryDataplane(), ManualClock()
        announce = Announce(0, ME, "10.0.0.1:5555", version, SHARED, enforces=False, leads=False)
        self.controller = ControlLoop(announce, self.consensus, self.dataplane, self.clock)

    @property
    def gate(self) -> HeartbeatReceiver:
        return self.controller.heartbeats

    @property
    def operator(self) -> Operations:
        return self.controller.operations()

    async def steps(self, count: int = 4, check: tuple[NodeInfo, ...] = ()) -> None:
        for _ in range(count):
            for info in check:
                self.gate.check(info, serving=True)
            self.controller.step()
            await asyncio.sleep(0)  # Let the proposal finish.
            await asyncio.sleep(0)
            self.clock.now_ms += 50

    def phase(self, name: str = "web") -> Phase:
        return self.consensus.state.nodes[name].phase

    def addresses(self) -> set[str]:
        """Return the addresses of the nodes in the maps."""
        return {node.address for node in self.dataplane.view.nodes.values()}

    def level(self) -> bool:
        """Return whether the maps hold the committed state."""
        held, committed = self.dataplane.view, self.consensus.state.view()
        return (held.nodes, held.slots) == (committed.nodes, committed.slots)

    async def routing(self, *infos: NodeInfo) -> "Box":
        await self.steps(2)
        await self.steps(8, infos)
        assert all(self.consensus.state.nodes[info.id].phase is Phase.ROUTING for info in infos)
        return self
