"""Tells the findings about this machine while gale-lb runs."""

from itertools import islice

import structlog

from gale.core.state import ClusterState, Phase
from gale.dataplane.programs.restarts import FollowingDataplane
from gale.dataplane.settings import DataplaneSettings
from gale.errors import DataplaneError
from gale.lb.controller import Controller
from gale.lb.feature import Feature
from gale.lb.machine.findings import cautions, detour, routes_to

log = structlog.get_logger()

LOOK_MS = 1_000
NODES_ASKED = 32


class MachineWatch(Feature):
    """Logs cautions when services change. Not ready while `net_interface_private` is missing and needed."""

    name = "machine"

    def __init__(self, controller: Controller, dataplane: FollowingDataplane) -> None:
        self._controller, self._dataplane = controller, dataplane
        self._said: tuple[str, ...] = ()
        self._lack, self._returned_before = "", self._returned()
        self._started_ms = self._looked_ms = controller.clock.monotonic_ms()
        self._caution(dataplane.settings)  # now: the programs may take the port of the operator's session

    def step(self, state: ClusterState) -> None:
        now_ms = self._controller.clock.monotonic_ms()
        if now_ms - self._looked_ms >= LOOK_MS:
            self._looked_ms = now_ms
            if self._dataplane.settings is not self._settings:
                self._caution(self._dataplane.settings)
            self._lack = self._lacking_key(state)
        if self._lack and now_ms - self._started_ms >= 2 * self._controller.policy().checks_timeout_ms:
            raise DataplaneError(self._lack)  # nodes have had the time to pass their first checks

    def unready(self) -> str:
        return self._lack

    def _caution(self, settings: DataplaneSettings) -> None:
        self._settings, lines = settings, tuple(cautions(settings))
        for line in lines:
            if line not in self._said:
                log.warning(line)
        self._said = lines

    def _returned(self) -> int:
        return self._dataplane.inspection.verdicts()["returned"]

    def _lacking_key(self, state: ClusterState) -> str:
        settings = self._settings
        if settings.private_interface != settings.public_interface or self._returned() != self._returned_before:
            return ""
        shared = state.in_force(self._controller.me.shared)
        if any(service.mode != "l4" for service in shared.services):
            return ""
        routing = (node.info.address for node in state.nodes.values() if node.phase is Phase.ROUTING)
        passed = list(islice(routing, NODES_ASKED))
        listed = [node.address for node in shared.nodes[:NODES_ASKED] if node.address]
        ways = list(routes_to(passed or listed, settings).values())
        if not ways or any(not way.beside or (passed and way.takes_answers(settings)) for way in ways):
            return ""
        return f"no node answers: they are {detour(ways[0], settings)}"
