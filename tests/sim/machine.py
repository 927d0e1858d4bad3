"""Simulates one load balancer, with the real consensus, transport, journal and controller on virtual hardware."""

import asyncio
from collections.abc import Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any

import gale
from gale.codec.log import LogCodec
from gale.core.cluster.handshake import Hello
from gale.core.config.shared_config import SharedConfig
from gale.core.state.cluster_state import ClusterState, NodeInfo
from gale.core.state.commands import Announce
from gale.errors import GaleError
from gale.lb.changes.configuration import Configurator
from gale.lb.changes.loaded_files import LoadedFiles
from gale.lb.cluster.roster_keeper import RosterKeeper
from gale.lb.floating.leader_placement import LeaderPlacement
from gale.raft.consensus import RaftConsensus
from gale.raft.disk import DiskError
from gale.raft.replica import Replica
from gale.runtime.log import Refusals
from gale.types import ConsensusStatus
from tests.sim.disk import Drive, SimDisk
from tests.sim.holders import Holders
from tests.sim.loop import VirtualLoop, World
from tests.sim.network import Host, Network
from tests.support.control_loop import ControlLoop
from tests.support.fakes import MemoryDataplane

if TYPE_CHECKING:
    from tests.sim.health import Servers

EPOCH_MS = 1_800_000_000_000


class SimClock:
    """A SimClock has a machine's two clocks.

    The wall clock is wrong by `offset_ms`, which outlives the process. The monotonic clock starts when the machine is
    switched on, and runs at `speed`.
    """

    def __init__(self, world: World) -> None:
        self.loop: VirtualLoop | None = None
        self.offset_ms = 0
        self.speed = 1.0
        self.on_s = 0.0
        self._world = world

    def monotonic_ms(self) -> int:
        return int((self._now_s() - self.on_s) * self.speed * 1_000)

    def true_s(self, monotonic_ms: int) -> float:
        return self.on_s + monotonic_ms / self.speed / 1_000

    def wall_ms(self) -> int:
        return EPOCH_MS + int(self._now_s() * 1_000) + self.offset_ms

    def _now_s(self) -> float:
        return self.loop.time() if self.loop else self._world.now_s


class SimDataplane(MemoryDataplane):
    """A SimDataplane loses its maps with the process. The kernel, which serves floating addresses, lives on."""

    def __init__(self, machine: "Machine") -> None:
        super().__init__()
        self._machine = machine

    def serve_address(self, number: int, until_ms: int) -> None:
        holders, loop = self._machine.holders, self._machine.clock.loop
        if holders and loop:
            with holders.trace.deferring_violations():
                holders.serve(self._machine, number, until_ms, loop.time())

    def find_holders(self, is_cut_off: bool = False) -> set[int]:
        """Return the addresses that other machines answer for. The clients' network never loses packets."""
        holders, loop = self._machine.holders, self._machine.clock.loop
        held = holders.holders(loop.time()) if holders and loop else []
        return {number for number, name in enumerate(held) if name not in ("", self._machine.address)}


class Process:
    """A Process is one run of gale-lb on a machine, with everything that is lost when it ends."""

    def __init__(self, loop: VirtualLoop, host: Host, disk: SimDisk, dataplane: MemoryDataplane) -> None:
        self.loop = loop
        self.host = host
        self.disk = disk
        self.consensus: RaftConsensus | None = None
        self.controller: ControlLoop | None = None
        self.configurator: Configurator | None = None
        self.dataplane = dataplane
        self.refused = ""  # why it refused to start
        self.stopping = False
        self.boot_checked = False
        self.applied_index = 1  # This and the next three fields are what the checker has seen of this process.
        self.commit_index = 1
        self.state: ClusterState | None = None
        self.led_term = 0
        self.because_of_disk = False  # It refused to start because the disk is full or broken.
        self.refusal_handled = False  # The simulated operator has reacted to the refusal.
        self.ended = False  # The process has finished a planned stop.


class Machine:
    """A Machine runs one gale-lb process after another, each of which `boot` starts from the data on the disk.

    A process ends by `kill`, after which the kernel still has all written data; by `cut_power`, after which only synced
    data is safe; or by `stop`, which hands leadership over as SIGTERM does.
    """

    def __init__(self, world: World, network: Network, drive: Drive, address: str, members: tuple[str, ...]) -> None:
        self.world = world
        self.network = network
        self.drive = drive
        self.address = address
        self.ip = address.rpartition(":")[0]
        self.members = members
        self.key = ""  # With a key, the log holds the list of load balancers, and `members` has only first contacts.
        self.founds = False  # It may start such a log.
        self.shared = SharedConfig()
        self.enforces = False
        self.loaded = LoadedFiles()  # It survives a restart, but not a wiped disk.
        self.clock = SimClock(world)
        self.entries_before_snapshot: int | None = None
        self.append_bytes: int | None = None
        self.process: Process | None = None
        self.holders: Holders | None = None
        self.servers: Servers | None = None  # They answer the probes. Without them, no probes are scheduled.
        self.takes_over_without_quorum = False
        self.lost = False  # Its disk has lost synced data.

    @property
    def replica(self) -> Replica | None:
        return self.process.consensus._replica if self.process and self.process.consensus else None

    @property
    def consensus(self) -> RaftConsensus:
        """Return the consensus of the running process."""
        if self.process is None or self.process.consensus is None:
            raise RuntimeError(f"{self.address} does not run")
        return self.process.consensus

    def status(self) -> ConsensusStatus:
        """Return the status of the running process."""
        consensus = self.consensus
        assert self.process
        status: ConsensusStatus = self.process.loop.ask(consensus.status)
        return status

    def boot(self) -> None:
        if self.process:
            return
        loop = self.world.make_loop(self.address)
        host = self.network.attach(self.address, loop)
        host.listed, host.key = self.members, self.key
        self.drive.spend = loop.spend
        self.drive.now_s = loop.time
        self.clock.loop = loop
        if not self.drive.names:
            self.loaded = LoadedFiles()
        self.process = Process(loop, host, SimDisk(self.drive, f"/state/{self.ip}"), SimDataplane(self))
        loop.machine = self  # type: ignore[attr-defined]
        loop.create_task(self._run_process(self.process))

    def kill(self) -> None:
        self._end(silently=False)

    def cut_power(self) -> None:
        if self._end(silently=True):
            self.drive.cut_power()
            if self.holders:
                self.holders.lose_power(self)
                self.clock.on_s = self.world.now_s

    def stop(self) -> None:
        """Start a planned stop, as SIGTERM does. The process ends when it is finished."""
        if self.process and self.process.consensus and not self.process.stopping:
            self.process.stopping = True
            self.spawn(self._stop(self.process, self.process.consensus))

    def spawn(self, work: Coroutine[Any, Any, Any]) -> None:
        """Run something on this machine, if it runs."""
        if self.process:
            self.process.loop.create_task(work)
        else:
            work.close()

    def receive_heartbeat(self, info: NodeInfo, serving: bool) -> None:
        """Deliver a node's heartbeat, if gale-lb runs."""
        if self.process and self.process.controller:
            self.process.controller.heartbeats.check(info, serving)

    def receive_goodbye(self, info: NodeInfo) -> None:
        if self.process and self.process.controller:
            self.spawn(self.process.controller.heartbeats.goodbye(info))

    def _end(self, silently: bool) -> bool:
        process, self.process = self.process, None
        if process is None:
            return False
        process.disk.cut_off()
        self.drive.dies_in = None
        self.network.detach(process.host, silently)
        self.world.kill(process.loop)
        self.clock.loop = None
        return True

    async def _run_process(self, process: Process) -> None:
        """Build the parts of gale-lb, and run its controller."""
        hello = Hello(self.address, self.members, self.shared, self.enforces, managed=bool(self.key))
        api = f"{self.ip}:5555"
        me = Announce(0, self.address, api, gale.__version__, self.shared, self.enforces, False, self.members)
        try:
            consensus = RaftConsensus(
                hello, process.disk, LogCodec(), process.host, self.clock, Refusals("refused"), self.founds
            )
            conf: Any = consensus._replica.conf  # type: ignore[attr-defined]
            conf.logCompactionMinEntries = self.entries_before_snapshot or conf.logCompactionMinEntries
            conf.appendEntriesBatchSizeBytes = self.append_bytes or conf.appendEntriesBatchSizeBytes
            process.consensus = consensus
            takes_over = self.takes_over_without_quorum
            process.controller = controller = ControlLoop(me, consensus, process.dataplane, self.clock, takes_over)
            lb, scheduler = controller.local, controller.scheduler
            floating = controller.floating_addresses(takes_over_without_quorum=takes_over)
            controller.features += [floating, LeaderPlacement(lb)]
            if self.key:
                controller.features.append(RosterKeeper(lb, scheduler, controller.programmed, self.key, self._founded))
            process.configurator = controller.configurator(loaded=self.loaded)
            controller.features.append(process.configurator)
            if self.servers:
                checks = controller.node_checks(partial(self.servers.sources, self), partial(self.servers.answer, self))
                controller.features.append(checks)
                self.spawn(checks.run())
            await consensus.start(scheduler.wake, scheduler.hurry, floating.extend_leases)
        except GaleError as error:
            process.refused = str(error)
            process.because_of_disk = isinstance(error, DiskError)
            return
        await process.controller.run()

    async def _stop(self, process: Process, consensus: RaftConsensus) -> None:
        if process.controller and self.shared.floating:
            await process.controller.leave()
        await consensus.stop()
        asyncio.get_running_loop().call_soon(self._stopped, process)

    def _founded(self) -> None:
        self.founds = False

    def _stopped(self, process: Process) -> None:
        process.ended = True
