"""Keeps changes and starts from opening what the operator has not named, and reports services that pass a firewall."""

import asyncio
import json
from collections.abc import Awaitable, Callable, Container, Sequence
from contextlib import suppress
from pathlib import Path

from gale.config import LbConfig
from gale.core.changes.openings import may_open, past_firewall, why_no_new_interface, why_not_opened
from gale.core.conditions import Condition
from gale.core.config.shared_config import SharedConfig
from gale.core.machine.firewall import FilteredPorts
from gale.core.machine.hosts import Host
from gale.core.state.cluster_state import ClusterState
from gale.errors import ConfigError
from gale.lb.changes.loaded_files import LoadedFiles
from gale.lb.loop.feature import Feature
from gale.lb.loop.local import LocalLoadBalancer
from gale.linux.netlink.firewall import read_firewall
from gale.runtime.files import read_bounded, write_durably
from gale.runtime.runner import on_disk

INTERFACES = "interfaces"  # This file in the state directory has the public interfaces that were last served.
FORMAT = 1
PAUSE_MS = 5_000
PAUSE_FACTOR = 50  # After reading a large ruleset, the pause is this many times as long as that took.
FIREWALL = Condition("firewall")
NEW_INTERFACE = Condition("configuration")


def served_interfaces(file: Path) -> tuple[str, ...]:
    """Return the public interfaces that were last served, or none if that is unknown."""
    try:
        return tuple(json.loads(read_bounded(file))["public"])
    except (OSError, ValueError, KeyError, TypeError):
        return ()


class OpeningGuard(Feature):
    """The OpeningGuard applies core/changes/openings.py. `is_restoring` is true while a backup awaits its restore."""

    name = "firewall"

    def __init__(
        self,
        lb: LocalLoadBalancer,
        config: Callable[[], LbConfig],
        loaded: LoadedFiles,
        ask_hosts: Callable[[], Awaitable[Sequence[Host]]],
        is_restoring: Callable[[], bool],
    ) -> None:
        super().__init__(lb.clock)
        self._lb, self._config, self._loaded = lb, config, loaded
        self._ask_hosts, self._is_restoring = ask_hosts, is_restoring
        self._loop = asyncio.get_running_loop()
        self._filtered: FilteredPorts | None = None  # This is None until the firewall has been read.
        self._file = config().state_directory / INTERFACES
        self._served = served_interfaces(self._file)
        self._revision = 0
        self._inspecting = self.add_job(self._inspect, lambda took_ms: max(PAUSE_MS, PAUSE_FACTOR * took_ms))

    def step(self, state: ClusterState) -> None:
        if state.revision != self._revision:
            self._revision = state.revision
            self._inspecting.request()

    async def require_named(self, state: ClusterState, after: SharedConfig, named: Container[str]) -> None:
        """Raise ConfigError if a change opens too much. A load balancer that does not answer has no say."""
        before = self._already_open(state, after)
        if may_open(before, after, named):
            hosts = await self._ask_hosts()
            if reason := await asyncio.to_thread(why_not_opened, before, after, named, hosts):
                raise ConfigError(reason)

    def require_from_thread(self, state: ClusterState, after: SharedConfig, named: Container[str]) -> None:
        asyncio.run_coroutine_threadsafe(self.require_named(state, after, named), self._loop).result()

    def blocks_forwarding(self) -> bool:
        """Return whether the programs must not be attached. Until the log has a configuration, they serve the file."""
        state, file = self._lb.state, self._lb.me.shared
        is_unchecked = not state.config_in_log and (
            self._filtered is None or past_firewall(self._already_open(state, file), file, self._filtered)
        )
        return bool(is_unchecked or self._why_no_interface())

    def _already_open(self, state: ClusterState, file: SharedConfig) -> SharedConfig:
        """Return the configuration in force. If the log is lost, that is the last file that was."""
        if state.config_in_log:
            return state.shared
        if self._is_restoring():
            return file  # The backup replaces it before anything is forwarded.
        return self._loaded.versions[0].shared if self._loaded.versions else SharedConfig()

    def _why_no_interface(self) -> str:
        config = self._config()
        return why_no_new_interface(self._served, config.file.public_interface.names, self._lb.state, config.version)

    async def _inspect(self) -> None:
        """Read the firewall again, and record the public interfaces once they may be served."""
        state, names = self._lb.state, self._config().file.public_interface.names
        shared = state.in_force(self._lb.me.shared)
        matters = not all(service.allow for service in shared.services)
        self._filtered = filtered = await asyncio.to_thread(read_firewall) if matters else {}
        ports = past_firewall(SharedConfig(), shared, filtered) if state.config_in_log else ""
        message = ports and f"its firewall may keep clients from {ports}, but gale serves them all"
        self._conditions.report(FIREWALL.because(message))
        reason = self._why_no_interface()
        self._conditions.report(NEW_INTERFACE.because(reason and "it does not forward yet", reason))
        if self._served != names and not reason:
            self._served = names
            with suppress(OSError):  # Other parts report a failing disk.
                await on_disk(write_durably, self._file, json.dumps({"version": FORMAT, "public": names}).encode())
