"""Runs `public_interface.address_command` when this machine gains or loses a floating address.

core/floating/address_calls.py decides which calls are due. They run beside the control loop, so no lease waits for one.
"""

import asyncio
import math
import random
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import structlog

from gale.config.address_command import AddressCommand
from gale.config.text import printable
from gale.core.conditions import Condition
from gale.core.config.shared_config import FloatingAddress
from gale.core.floating.address_calls import GAINED, LOST, TIMEOUT_S, AddressCalls, Call, Possession, variables_of
from gale.core.state.cluster_state import Floating
from gale.core.state.floating_tables import continued
from gale.lb.floating.floating import FloatingAddresses
from gale.lb.floating.reach_monitor import ReachMonitor
from gale.lb.loop.feature import Feature
from gale.lb.loop.local import LocalLoadBalancer
from gale.lb.loop.reconciler import ProgrammedState
from gale.lb.loop.scheduler import StepScheduler
from gale.net.subprocesses import run_action
from gale.runtime.files import write_durably
from gale.runtime.runner import on_disk

log = structlog.get_logger()

ADDRESS_COMMAND = Condition("address command")
STOP_S = 4.0  # A planned stop waits this long for its calls. The unit's TimeoutStopSec must leave room for that.
SAVE_S = 1.0  # A slow disk delays the call after a failed one by at most this long.
RUNNING_MAX = 16
START_GAP_MS = 20  # Starting a process blocks the event loop, which must get its turn between two starts.


@dataclass(slots=True)
class _Tracked:
    address: FloatingAddress
    possession: Possession
    calls: AddressCalls = field(default_factory=AddressCalls)


async def save_errors(errors: bytearray, file: Path) -> str:
    """Save a command's error output, and say where. It stays out of the log, because logs leave the machine."""
    if not errors:
        return "it has no error output"
    text = "".join(f"{printable(line)}\n" for line in errors.decode(errors="replace").expandtabs().splitlines())
    try:
        await asyncio.wait_for(on_disk(write_durably, file, text.encode()), SAVE_S)
    except OSError as error:
        return f"its error output may be missing from {file}: {error.strerror or 'the disk is slow'}"
    return f"its error output is in {file}"


class AddressCommands(Feature):
    """AddressCommands follows the leases of FloatingAddresses, so it must be stepped after that feature."""

    name = "address command"

    def __init__(
        self,
        lb: LocalLoadBalancer,
        scheduler: StepScheduler,
        programmed: ProgrammedState,
        floating: FloatingAddresses,
        monitor: ReachMonitor,
        config: Callable[[], AddressCommand],
        directory: Path,
    ) -> None:
        super().__init__(lb.clock)
        self._lb = lb
        self._scheduler = scheduler
        self._programmed = programmed
        self._floating = floating
        self._monitor = monitor
        self._config = config
        self._directory = directory
        self._tracked: dict[str, _Tracked] = {}
        self._tasks = set[asyncio.Task[None]]()
        self._next_start_ms = 0
        self._is_leaving = False
        self.add_job(self._update, 0, early=True)  # A start without a quorum has to report its lost addresses too.

    def _update(self) -> None:
        command, now_ms = self._config(), self._clock.monotonic_ms()
        is_configured = command != AddressCommand()
        if not (is_configured or self._tracked):
            return
        addresses = self._lb.me.shared.floating if self._programmed.floating is None else self._programmed.floating
        present = {address.name: address for address in addresses if is_configured}
        for name, old in continued(tuple(known.address for known in self._tracked.values()), addresses).items():
            if name not in self._tracked and old.name not in present:  # A new name is no loss of the address.
                self._tracked[name] = self._tracked.pop(old.name)
        for name, address in present.items():
            if name not in self._tracked:
                self._tracked[name] = _Tracked(address, Possession(now_ms))
            self._tracked[name].address = address
        held = self._floating.leases()
        for name, tracked in list(self._tracked.items()):
            if event := self._event(tracked, name in held, now_ms) if name in present else LOST:
                words = command.gained if event == GAINED else command.lost
                tracked.calls.want(Call(event, words, variables_of(event, tracked.address), command.repeat), now_ms)
            if name not in present and tracked.calls.is_settled:
                del self._tracked[name]
        self._exchange_timestamps(present, now_ms)
        self._start_next(now_ms)
        self._monitor.suspend_probes([name for name, tracked in self._tracked.items() if tracked.calls.is_arriving])
        problems = [
            ADDRESS_COMMAND.because(
                f"the command for the {call.event} address {name} has not succeeded", why, subject=name
            )
            for name, tracked in self._tracked.items()
            if (call := tracked.calls.wanted) and (why := tracked.calls.problem(now_ms))
        ]
        self._conditions.report_all(ADDRESS_COMMAND, problems)

    def _event(self, tracked: _Tracked, answers: bool, now_ms: int) -> str:
        """Return whether an address counts as gained or lost, or an empty string while that is not known."""
        consensus = self._lb.consensus
        if self._is_leaving and not (answers and self._floating.leaves_to_kernel(tracked.address)):
            return LOST
        assigned = consensus.state.floating.get(tracked.address.name, Floating())
        is_elsewhere = consensus.ready and assigned.holder not in ("", self._lb.address)
        tracked.possession.update(now_ms, answers, assigned.index, is_elsewhere, consensus.status().quorum)
        return tracked.possession.event

    def _exchange_timestamps(self, present: Mapping[str, FloatingAddress], now_ms: int) -> None:
        me, quorum = self._lb.address, self._lb.consensus.status().quorum
        peers = {peer: reach.calls for peer, reach in self._floating.reaches.by_name.items() if peer != me}
        for number, name in enumerate(present):
            stamps = {peer: calls[number] for peer, calls in peers.items() if number < len(calls)}
            self._tracked[name].calls.follow_peers(stamps, quorum, now_ms)
        self._monitor.publish(calls=tuple(self._tracked[name].calls.stamp for name in present))

    def _start_next(self, now_ms: int) -> None:
        """Start one call that is due. Clients wait for gained addresses, so those go first, and retries go last."""
        due = [(name, tracked.calls) for name, tracked in self._tracked.items() if tracked.calls.wait_ms(now_ms) == 0]
        if due and now_ms >= self._next_start_ms and len(self._tasks) < RUNNING_MAX:
            name, calls = min(due, key=lambda entry: (not entry[1].is_arriving, bool(entry[1].failure)))
            self._next_start_ms = now_ms + START_GAP_MS
            task = asyncio.get_running_loop().create_task(self._run(name, calls, calls.begin()))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _run(self, name: str, calls: AddressCalls, call: Call) -> None:
        failure, errors = "it was interrupted", bytearray()
        try:
            if call.words:
                await run_action(call.words, TIMEOUT_S, call.variables, errors)
                log.info("the address command has succeeded", address=name, change=call.event)
            failure = ""
        except ValueError as error:
            file = self._directory / f"{call.event}-{name.replace('/', '_')}.stderr"
            failure = f"{error}; {await save_errors(errors, file)}"
        finally:
            calls.end(failure, self._clock.monotonic_ms(), self._clock.wall_ms(), random.random())
            self._scheduler.wake()

    def idle_ms(self, now_ms: int) -> float:
        waits_ms = (tracked.calls.wait_ms(now_ms) for tracked in self._tracked.values())
        return min((wait_ms for wait_ms in waits_ms if wait_ms is not None), default=math.inf)

    async def leave(self) -> None:
        """Report as lost the addresses that the kernel will not keep serving, and wait briefly for those calls."""
        self._is_leaving = True
        if not self._tracked:
            return
        self._scheduler.wake()
        with suppress(TimeoutError):
            async with asyncio.timeout(STOP_S):
                await self._scheduler.stepped()
                while any(
                    f.calls.running or not (f.calls.is_settled or f.calls.failure) for f in self._tracked.values()
                ):
                    await self._scheduler.stepped()
                self._update()  # This sends the last stamps.
        if unfinished := [name for name, tracked in self._tracked.items() if not tracked.calls.is_settled]:
            log.warning("stopping although the address command has not succeeded", addresses=", ".join(unfinished))

    def close(self) -> None:
        super().close()
        for task in self._tasks:
            task.cancel()
