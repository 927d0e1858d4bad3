"""Carries out one chaos run: it opens connections continuously, causes faults, and then looks for harm.

The connections use every kind of service, in all three modes and both IP versions (workload.py). The run counts those
that hang, are reset, stay open at the server or repeat a request, and UDP flows that change their server or source
port. TCP silently discards foreign segments, so the run also captures packets (observers.py). Half of the connections
share a few source ports, so that SNAT ports keep changing their owner. Afterwards, the run looks for leaked flows, and
compares the connection log with what the clients saw. harms.py lists the few harms that are allowed.

`python -m e2e.chaos --help` lists the faults and setups. The `standby_` faults must neither move the address nor leave
a SYN unanswered. Connections that open during a `gap_` fault may be lost, but their data must reach nobody else.

build/chaos/ has the report and the programs' logs. A seed fixes the order of faults and connections, but not their
exact timing.
"""

import asyncio
import resource
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain, count
from pathlib import Path
from random import Random

from google.protobuf.message import Message

from e2e.chaos import harms
from e2e.chaos.cluster import Cluster, until, until_accepted
from e2e.chaos.faults import FAULTS, Injector, is_possible
from e2e.chaos.harms import Entry, Harm, Kind
from e2e.chaos.observers import find_foreign_packets, find_intruding_packets
from e2e.chaos.records import LAST_OPENED, NEVER, OK
from e2e.chaos.report import Result
from e2e.chaos.workload import ANSWER, PLANS, REQUEST, Plans, Workload
from gale.dataplane.flows.inherited import CLOSED_WITHIN_S
from gale.errors import GaleError, LabError
from gale.rpc.v1 import api_pb2 as pb
from tests.support.timeouts import eventually

FOLDER = Path(__file__).parents[2] / "build" / "chaos"


@dataclass(frozen=True, slots=True)
class Schedule:
    """A Schedule says what happens in a run. The seed fixes the order of faults and connections, but not their timing.

    Faults begin until `seconds` have passed, `gap_s` apart on average. With 0 seconds, each fault happens once.
    Afterwards, connections get CLOSED_WITHIN_S to finish, and flows get as long again to end.
    """

    seed: int = 1
    seconds: float = 90.0
    faults: Sequence[str] = tuple(FAULTS)
    rate: float = 60.0
    gap_s: float = 2.0
    plans: Plans = field(default_factory=lambda: PLANS)


async def run(cluster: Cluster, schedule: Schedule, folder: Path) -> Result:
    """Build the cluster and test it. `folder` gets the report and the programs' logs."""
    async with serving(cluster, folder) as workload:
        injector = Injector(cluster, workload, Random(schedule.seed))
        async with opening_connections(cluster, workload, schedule):
            await cause_faults(injector, schedule)
        result = await examine(injector, CLOSED_WITHIN_S)
    result.save(folder)
    return result


@asynccontextmanager
async def serving(cluster: Cluster, folder: Path) -> AsyncIterator[Workload]:
    """Build the cluster, and yield its workload once every service answers. Remove everything afterwards."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    workload = Workload(cluster.lab.prefix, cluster.targets, cluster.sources)
    observers = []
    try:
        await asyncio.to_thread(cluster.build)
        workload.listen(cluster.nodes, cluster.services)
        observers.append(asyncio.create_task(cluster.follow_holders()))
        await cluster.add_services()
        await until(lambda: _unanswered_services(cluster, workload))
        observers.append(
            asyncio.create_task(find_foreign_packets(cluster.topology.client.namespace, workload.connections))
        )
        for node in cluster.topology.node_instances:
            observers.append(asyncio.create_task(find_intruding_packets(node.namespace, workload.connections)))
        cluster.timeline.begin()
        yield workload
    finally:
        try:
            await _cancel(*observers)
            await workload.close()
        finally:
            cluster.remove(folder)


async def _unanswered_services(cluster: Cluster, workload: Workload) -> list[str]:
    """Try every port of the TCP services in each IP version, and return the services that did not answer."""
    tries = [
        workload.open(service, kind, [REQUEST, ANSWER], version, Random())
        for service in cluster.services
        for kind in ("short", "greeting")
        for version in cluster.targets
        if service.protocol == "tcp"
    ]
    deadline = time.monotonic() + 10
    await eventually(lambda: not workload.open_ends or time.monotonic() > deadline)
    return [connection.service.name for connection in tries if connection.client.outcome != OK]


@asynccontextmanager
async def opening_connections(cluster: Cluster, workload: Workload, schedule: Schedule) -> AsyncIterator[None]:
    random = Random(f"connections {schedule.seed}")
    clients = asyncio.create_task(workload.open_continuously(cluster.services, schedule.plans, schedule.rate, random))
    try:
        yield
    finally:
        await _cancel(clients)


async def _cancel(*tasks: "asyncio.Task[None]") -> None:
    for task in tasks:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


async def cause_faults(injector: Injector, schedule: Schedule) -> None:
    """Cause one fault after another. An upgrade comes first, with a planned move after each load balancer."""
    cluster = injector.cluster
    upgrade = [Injector.upgrade, Injector.move] * len(cluster.outdated)

    async def pause() -> None:
        await until(cluster.missing_standbys)
        if cluster.setup.bgp:
            await injector.spread_sources()
        await asyncio.sleep(injector.random.uniform(0.5, 1.5) * schedule.gap_s)

    await pause()
    for step in upgrade:
        await step(injector)
        await pause()
    end = time.monotonic() + schedule.seconds
    possible = [name for name in schedule.faults if is_possible(name, cluster.setup)]
    for name in shuffled_rounds(replace(schedule, faults=possible)):
        await FAULTS[name](injector)
        await pause()
        if schedule.seconds and time.monotonic() > end:
            break
    await asyncio.sleep(end - time.monotonic())


def shuffled_rounds(schedule: Schedule) -> Iterator[str]:
    """Yield the faults in rounds, each of which has all of them in a new order."""
    random = Random(f"faults {schedule.seed}")
    for _ in count() if schedule.seconds and schedule.faults else range(1):
        yield from random.sample(schedule.faults, len(schedule.faults))


async def judge_connections(injector: Injector, settle_s: float) -> Result:
    """Wait for the connections to end, except those that are allowed to hang, and judge what both ends saw."""
    timeline, workload = injector.cluster.timeline, injector.workload
    timeline.note(LAST_OPENED)

    async def unfinished() -> bool:
        still_open = (c for c in workload.connections.values() if c.ended == NEVER)
        found = chain(*map(harms.connection_harms, still_open), harms.server_harms(workload.unidentified.values()))
        return any(harm.kind in (Kind.HUNG, Kind.LEFT_OPEN) and not harms.excuse(harm, timeline) for harm in found)

    with suppress(LabError):
        await until(unfinished, settle_s)
    connections = [c for c in workload.connections.values() if c.client.opened >= timeline.start]
    result = Result(timeline, connections, findings=injector.findings)
    for connection in connections:
        result.add(harms.connection_harms(connection))
    result.add(harms.interruptions(connections, timeline))
    result.add(harms.server_harms(end for end in workload.unidentified.values() if end.opened >= timeline.start))
    return result


async def examine(injector: Injector, settle_s: float) -> Result:
    """Judge the connections, and then compare them with gale's flows, connection log and status."""
    cluster = injector.cluster
    result = await judge_connections(injector, settle_s)
    result.resets = await _entries(cluster, "GetFlowResets", pb.GetFlowResetsRequest(), "resets")
    result.add(await _find_leaks(injector, settle_s))
    result.add(await _find_wrong_log_records(cluster, injector.workload))
    try:
        await until(cluster.complaints, settle_s)
    except LabError as error:
        injector.find(f"the status still complains {error}")
    # The connections that were allowed to hang have been through further moves by now.
    known = {(harm.kind, id(harm.connection)) for harm in result.harms}
    latest = chain(*map(harms.connection_harms, result.connections))
    result.add(h for h in latest if h.kind in harms.NEVER_EXCUSED and (h.kind, id(h.connection)) not in known)
    result.events = (await cluster.ask("GetEvents", pb.GetEventsRequest(most=1_000)))["events"]
    return result


async def _entries(cluster: Cluster, method: str, request: Message, key: str) -> list[Entry]:
    """Return the entries that all load balancers list, and ask again if one of them does not answer.

    A list that stays incomplete ends the run. It must not be a LabError, which callers take for the end of their wait.
    """
    parts: list[Entry] = []

    async def errors() -> list[str]:
        try:
            parts[:] = (await cluster.ask(method, request))["load_balancers"]
        except GaleError as error:
            return [str(error)]
        return [f"{part['address']}: {part['error']}" for part in parts if part["error"]]

    try:
        await until(errors, pause_s=1)
    except LabError as error:
        raise RuntimeError(f"{method} fails {error}") from error
    return [{**entry, "load_balancer": part["address"]} for part in parts for entry in part[key]]


async def _ports_in_use(cluster: Cluster, workload: Workload) -> harms.PortsInUse:
    """Return the ports that have passed from one connection to another, which a node's kernel still has.

    A server that never got a request counts as such another one. `ss` leaves out the connections in TIME-WAIT.
    """
    ends = chain(*(connection.servers for connection in workload.connections.values()))
    uses = Counter(map(harms.port_at_server, ends))
    reused = {port for port, number in uses.items() if number > 1}
    reused.update(map(harms.port_at_server, workload.unidentified.values()))
    ports = set()
    for node in cluster.nodes:
        for line in (await asyncio.to_thread(cluster.run, node, ["ss", "-Htn"])).splitlines():
            own, source = (int(address.rpartition(":")[2]) for address in line.split()[3:5])
            ports.add((node, source, own))
    return ports & reused


async def _find_leaks(injector: Injector, within_s: float) -> list[Harm]:
    """Return the flows that outlive their connections.

    Only a holder lists its flows. So the addresses visit every load balancer, which reveals outdated copies too.
    """
    cluster, workload = injector.cluster, injector.workload
    leaks: list[Harm] = []

    async def unexcused_leaks() -> bool:
        flows = []
        for state in ("opening", "established"):
            flows += await _entries(cluster, "GetFlows", pb.GetFlowsRequest(choice=pb.FlowChoice(state=state)), "flows")
        leaks[:] = harms.leaked_flows(flows, workload.connections.values(), await _ports_in_use(cluster, workload))
        return any(not harms.excuse(leak, cluster.timeline) for leak in leaks)

    for name in ["", *cluster.lbs]:
        for floating in cluster.addresses if name else ():
            await until_accepted(partial(cluster.move, floating, name))
        try:
            await asyncio.sleep(1)
            await until(unexcused_leaks, within_s, pause_s=1)
        except LabError:
            break
    return leaks


async def _find_wrong_log_records(cluster: Cluster, workload: Workload) -> list[Harm]:
    """Return the wrong records, once the load balancers have had the time to write the last ones."""
    wrong: list[Harm] = []
    connections = list(workload.connections.values())

    async def wrong_records() -> list[Harm]:
        log = []
        for source in (source for sources in cluster.sources.values() for source in sources):
            request = pb.GetFlowHistoryRequest(choice=pb.FlowChoice(client=source))  # One answer has only 10,000.
            log += await _entries(cluster, "GetFlowHistory", request, "connections")
        found = harms.wrong_log_records(
            log, connections, cluster.timeline, cluster.setup.bgp, await _ports_in_use(cluster, workload)
        )
        wrong[:] = [
            harm for harm in found if harm.connection and harm.connection.client.opened >= cluster.timeline.start
        ]
        return [harm for harm in wrong if not harms.excuse(harm, cluster.timeline)]

    with suppress(LabError):
        await until(wrong_records, 2 * harms.LOG_WRITTEN_WITHIN_S, pause_s=1)
    return wrong
