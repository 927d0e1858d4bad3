"""Undoes what a test has done to the cluster of a shared lab.

That covers stopped programs, configuration files, services, further nodes, drains, weights and bans. A test must itself
undo its changes to the machines' networks, such as addresses, routes and firewall rules.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from gale_lab.cluster import Lab
from tests.support.ctl import Ctl
from tests.support.reconfigure import missing_edit, reload_or_stop
from tests.support.startup import count_starts
from tests.support.waiting import until

WITHIN_S = 15.0


class Baseline:
    """A Baseline remembers a lab as it was after its start."""

    def __init__(self, lab: Lab) -> None:
        self._lab, self._options, self._ctl = lab, lab.options, Ctl.of(lab)
        self._lbs = [lb.name for lb in lab.topology.lbs if lab.started(lb.name)]
        names = [*self._lbs, *(node.name for node in lab.topology.node_instances)]
        self._files = {name: lab.store.config(name).read_text() for name in names}
        self._backup = lab.store.directory / "baseline.backup"
        self._ctl("backup", self._backup)
        self._nodes = {node["id"] for node in self._ctl.json("node list")}
        self._settings = self._read_settings()

    def restore(self) -> None:
        """Bring the lab back, and wait until it is healthy. Raises AssertionError or LabError if that fails."""
        assert self._lab.options == self._options, "the lab has other options now"
        edited = [name for name, text in self._files.items() if self._lab.store.config(name).read_text() != text]
        for name in edited:
            self._lab.store.config(name).write_text(self._files[name])
            reload_or_stop(self._lab, name)
        self._start_stopped_programs()
        for name in set(edited) & set(self._lbs):
            self._await(partial(missing_edit, self._lab, name))
        if self._read_settings() != self._settings:
            self._ctl("restore --force", self._backup)
        self._await(self._trouble)

    def _start_stopped_programs(self) -> None:
        lab = self._lab
        starts = {name: count_starts(lab, name) for name in self._lbs if "lb" not in lab.running(name)}
        routers = [router.name for router in lab.topology.routers]
        for instance in lab.status():
            if not instance.running and (lab.started(instance.name) or instance.name in routers):
                lab.start(instance.name)
        self._await(lambda: next((f"{lb} is starting" for lb in starts if count_starts(lab, lb) == starts[lb]), None))

    def _await(self, missing: Callable[[], str | None]) -> None:
        def checked() -> str | None:
            self._lab.check_running()
            return missing()

        until(checked, WITHIN_S, pause_s=0.1)

    def _read_settings(self) -> list[Any]:
        status = self._ctl.json("status --strong")
        nodes = [node for node in status["nodes"] if node["id"] in self._nodes or node["phase"] == "banned"]
        return [
            self._ctl.json("config export"),
            self._ctl.json("client list")["total"],
            [lb["drained"] for lb in status["load_balancers"]],
            {node["id"]: (node["weight"], node["drained"], node["phase"] == "banned") for node in nodes},
        ]

    def _trouble(self) -> str | None:
        """Return None once every load balancer routes to exactly the lab's own nodes. Other nodes are removed."""
        status = self._ctl.json("status", code=None)
        if not status.get("quorum") or status["unheld"] or "loading new programs" in str(status):
            return f"the cluster has not settled: {status}"
        further = [node["id"] for node in status["nodes"] if node["id"] not in self._nodes]
        if further:
            return "".join(self._ctl("node remove", node, code=None) for node in further)
        routing = {node["id"] for node in status["nodes"] if node["phase"] == "routing" and not node["failed_in"]}
        if routing != self._nodes:
            return f"{self._nodes - routing} get no traffic"
        for lb in status["load_balancers"]:
            if lb["generation"] != status["generation"] or lb["not_ready_reasons"] or not lb["in_contact"]:
                return f"a load balancer is not ready: {lb}"
        return None
