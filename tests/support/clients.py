"""Starts the client programs of this folder in a lab, and reads their reports.

For example: `with run_operators(lab, ["node-1"]) as calls, keep_flows(lab, endpoint) as flows: ...`
"""

import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from gale_lab.clients.feed import Feed
from gale_lab.cluster import Lab
from gale_lab.topology import API_PORT, api_server
from tests.support import flows, operators
from tests.support.wrk import CONNECTIONS, Wrk


class OperatorFeed(Feed):
    """An OperatorFeed runs `operators.py`, and collects its calls in the order in which they ended."""

    def __init__(self, namespace: str, arguments: Sequence[str], log: Path, environment: Mapping[str, str]) -> None:
        self.all: list[operators.OperatorCall] = []
        super().__init__(namespace, script(operators.__file__, *arguments), log, self._receive, environment)

    def _receive(self, record: Any) -> None:
        self.all.append(operators.OperatorCall(**record))

    def done(self, began_s: float = 0.0) -> list[operators.OperatorCall]:
        """Return the successful calls that started after a given monotonic time."""
        return [call for call in self.all.copy() if call.error is None and call.began_s >= began_s]


class FlowFeed(Feed):
    """A FlowFeed runs `flows.py`, and collects its rounds."""

    def __init__(self, namespace: str, arguments: Sequence[str], log: Path) -> None:
        self.rounds: list[flows.Round] = []
        super().__init__(namespace, script(flows.__file__, *arguments), log, self._receive)

    def _receive(self, record: Any) -> None:
        self.rounds.append(flows.Round.from_json(record))

    @property
    def last(self) -> flows.Round | None:
        return self.rounds[-1] if self.rounds else None

    @property
    def broken(self) -> list[flows.Broken]:
        return [broken for round_ in self.rounds.copy() for broken in round_.broken]

    def has_round_since(self, at_s: float) -> bool:
        """Return whether a round of requests has finished that started after a given monotonic time."""
        return self.last is not None and self.last.began_s >= at_s


def script(file: str, *arguments: str) -> list[str]:
    """Return the command line that runs a file with this interpreter. -P keeps its folder off the import path."""
    return [sys.executable, "-P", file, *arguments]


def run_operators(
    lab: Lab,
    nodes: Sequence[str],
    *,
    names: Sequence[str] = (),
    inside: str | None = None,
    clients: int = 1,
    interval_s: float = 0.02,
    count: int = 0,
    kinds: Sequence[str] = ("drain", "undrain"),
    reads: float = 0.0,
    keep: bool = False,
    seed: int = 1,
) -> OperatorFeed:
    """Start operators who drain and undrain these nodes again and again.

    - `names` are the load balancers to call, by default all that were started.
    - `inside` calls only that load balancer, from its own machine.
    - `count` is the number of calls of each client, or 0 for no limit.
    - `reads` is the share of calls that only read the node's state.
    - `keep` reuses connections.
    """
    namespace, servers = lab.topology.switch_namespace, lab.servers
    if names:
        servers = tuple(api_server(lab.topology.instance(name)) for name in names)
    if inside is not None:
        namespace, servers = lab.topology.instance(inside).namespace, (f"127.0.0.1:{API_PORT}",)
    settings = {
        "servers": ",".join(servers),
        "nodes": ",".join(nodes),
        "clients": clients,
        "interval": interval_s,
        "count": count,
        "kinds": ",".join(kinds),
        "reads": reads,
        "seed": seed,
    }
    arguments = [f"--{key}={value}" for key, value in settings.items()] + (["--keep"] if keep else [])
    return OperatorFeed(namespace, arguments, lab.store.log("operators"), lab.environment)


def keep_flows(
    lab: Lab,
    endpoint: str,
    count: int = 100,
    *,
    client: str = "",
    protocol: str = "tcp",
    interval_s: float = 0.3,
    sources: Sequence[str] = (),
    first_port: int = 0,
    seed: str = "0",
    answer_within_s: float = flows.ANSWER_TIMEOUT_S,
) -> FlowFeed:
    """Open long-lived flows from a client, and send a request on each in every round.

    Groups of flows that run at the same time need different values of `seed`.
    """
    settings = {"at": endpoint, "flows": count, "protocol": protocol, "interval": interval_s}
    settings["answer-within"] = answer_within_s
    arguments = [f"--{key}={value}" for key, value in settings.items()]
    arguments += [f"--seed={seed}", f"--first-port={first_port}", *(f"--source={source}" for source in sources)]
    sender = lab.topology.instance(client) if client else lab.topology.usual_client
    return FlowFeed(sender.namespace, arguments, lab.store.log("flows"))


def run_wrk(lab: Lab, endpoint: str, connections: int = CONNECTIONS, lua: Path | None = None) -> Wrk:
    """Run wrk from the client against one load balancer, at full speed or at the pace that a Lua script sets."""
    return Wrk(lab.command(lab.topology.usual_client.name, []), endpoint, connections, lua)
