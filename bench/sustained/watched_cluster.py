"""Serves a testbed with gale, and records what the cluster reports during the load."""

import json
import re
from collections import Counter
from pathlib import Path
from typing import Any

from bench.clusters import WITHIN_S, GaleCluster
from bench.sustained.testbed import SERVICE_RANGE, Testbed
from gale_lab import certificates
from gale_lab.topology import NODE_HTTP_PORT, Instance
from tests.support.floating import holder
from tests.support.helpers import usage
from tests.support.waiting import until

COUNTERS = re.compile(r"^gale_(packets_total\S+|flows?_\w+_total\S*) (\S+)$", re.MULTILINE)


class WatchedCluster(GaleCluster):
    """A WatchedCluster has the default settings, apart from the workloads' timeouts and a table of `flows`."""

    def __init__(self, testbed: Testbed, flows: int = 0, release: Path | None = None) -> None:
        super().__init__(testbed.lab, release)
        self.testbed = testbed
        self.problems: dict[str, dict[str, Any]] = {}
        self.unplanned_moves_s: list[int] = []
        self._holder = ""
        self._counted: dict[str, Counter[str]] = {name: Counter() for name in self.hosts}
        for lb in testbed.topology.lbs:
            self.lab.store.config(lb.name).write_text(self._configuration(lb, flows))

    def await_redundancy(self) -> None:
        def missing() -> str | None:
            self.lab.check_running()
            for name in self.hosts:
                status = self._status(name)
                if status["problems"] or not status["verdict"].startswith(f"Serving {len(self.testbed.services)} of"):
                    return f"{name} to serve without problems: {status['verdict']} {status['problems']}"
            self._holder = holder(self.lab)
            return None if self._holder else "a holder"

        until(missing, WITHIN_S, pause_s=1)

    def observe(self, at_s: int) -> None:
        """Note the status's problems and the holder. Problems that differ only in their numbers count as one."""
        for problem in self._status(self._first.name)["problems"]:
            text = problem["text"]
            kind = re.sub(r"(?<= )[\d,]+(\.\d+)?(?= )", "", text)
            self.problems.setdefault(kind, {"text": text, "at_s": []})["at_s"].append(at_s)
        current = holder(self.lab)
        if current in self.hosts:
            if self._holder not in ("", current):
                self.unplanned_moves_s.append(at_s)
            self._holder = current

    def move_away(self) -> None:
        self._holder = self.others(self._holder)[0]
        self.move(self._holder)

    def cut_power(self) -> None:
        self.power_off(self._holder)
        del self.hosts[self._holder]
        self._holder = ""

    def new_counts(self) -> dict[str, Counter[str]]:
        """Return how much each daemon's CPU time, verdicts and flow counters have grown since the previous call."""
        previous, self._counted = self._counted, {name: self._counts(name) for name in self.hosts}
        return {name: counts - previous[name] for name, counts in self._counted.items()}

    def _counts(self, name: str) -> Counter[str]:
        counts = Counter(cpu_ms=round(1_000 * usage(self.lab, name).cpu_s))
        code, metrics = self.get(name, "/metrics")
        assert code == 200, f"{name} gave no metrics: {metrics}"
        for metric, value in COUNTERS.findall(metrics):
            verdict = re.search(r'verdict="(\w+)"', metric)
            counts[verdict[1] if verdict else metric] += int(float(value))
        return counts

    def _status(self, name: str) -> Any:
        status = self.hosts[name].api.json("status", code=None) or {}
        return status if "problems" in status else {"verdict": "", "problems": [{"text": f"{name} gave no status."}]}

    def _configuration(self, lb: Instance, flows: int) -> str:
        topology, store = self.testbed.topology, self.lab.store
        text = f"""\
public_interface = {{ net_interface_public = "public", clients_port = false }}
private_interface.net_interface_private = "private"
load_balancer_quorum.addresses = {json.dumps([member.private for member in topology.lbs])}
state.directory = "{store.state(lb.name)}"
api.socket = "{store.state(lb.name)}.sock"
{f"forwarding.flows = {flows}" if flows else ""}
[[floating_address]]
public = ["{self.address}"]
ranges = ["{SERVICE_RANGE}"]
source = {json.dumps(topology.sources)}
"""
        for service in self.testbed.services:
            text += f"""\
[[service]]
name = "{service.name}"
addresses = ["{service.address}"]
port = {service.workload.port}
protocols = ["{service.workload.protocol}"]
nodes = ["{service.server.private}"]
check.tcp = {NODE_HTTP_PORT}
idle_timeout = "{service.workload.idle_timeout_s}s"
"""
        return text + certificates.toml(store.tls, lb.name)
