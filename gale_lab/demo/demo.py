"""Runs the steps of `gale-lab demo` while clients send requests.

First a node fails and returns. Then the same happens to the load balancer that all clients are connected to.
"""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import count
from typing import Protocol

from gale.errors import LabError
from gale_lab import view
from gale_lab.clients.feed import StatusFeed, TrafficFeed
from gale_lab.clients.request_stats import sum_of
from gale_lab.cluster import Lab
from gale_lab.demo.incidents import Window, kinds, shares, unexpected_failures
from gale_lab.demo.scene import Act, Scene, observe
from gale_lab.faults import Faults
from gale_lab.options import LabOptions
from gale_lab.topology import MTU, Instance, api_server

OPTIONS = LabOptions(floating=True, far_mtu=MTU)
STARTS_WITHIN_S = 180.0
PROGRESS_EVERY_S = 15.0
TRAFFIC_S = 86_400.0
STEP_WITHIN_S = 60.0  # This is far more than any step takes, so that the demo passes on a slow machine.
CLIENT = "far"  # This client is behind routers, as real clients are.
OPEN_CONNECTIONS = 100  # Each of them sends one request per second.
OPEN_TIMEOUT_S = 30.0
ALL_SENT_S = 2.0  # After this time, every open connection has sent another request.
WATCHED_S = 2.5  # The traffic is shown for this long between two steps.
POLL_S = 0.02
SHOW_S = 0.2
IN_FLIGHT_S = 4.0  # A kill may break a request that started up to this long before it.
TCP_RETRANSMIT_S = 2.0  # Requests from before a takeover may still be retransmitted this long after it.
NOTICED_S = 0.15  # The watcher needs up to this long to see a load balancer's decision.


class DemoScreen(Protocol):
    """A DemoScreen displays the demo's messages and scenes."""

    def say(self, text: str) -> None: ...

    def show(self, scene: Scene) -> None:
        """Display the current scene. This is called about five times a second."""
        ...


@dataclass(frozen=True, slots=True)
class Figure:
    """A Figure is one line of the demo's summary."""

    what: str
    value: str


@dataclass(frozen=True, slots=True)
class Pace:
    """A Pace says how much the demo asks of its machine."""

    watched_s: float = WATCHED_S
    rate: float = 100.0  # The clients open this many connections a second.
    status_s: float = 0.1  # Each load balancer is asked for its status this often.
    restores_power: bool = True  # Without this, only one round can be played.


def play(
    lab: Lab, options: LabOptions, pace: Pace, screen: DemoScreen, check: Callable[[], None], *, once: bool = True
) -> list[Figure]:
    """Build the demo's lab and play its rounds. Return the figures for the final report. The caller removes the lab."""
    start_s = reported_s = time.monotonic()

    def while_starting() -> None:
        nonlocal reported_s
        check()
        if time.monotonic() - reported_s > PROGRESS_EVERY_S:
            reported_s = time.monotonic()
            screen.say("Still starting. Compiling and loading the BPF programs can take a minute.")

    screen.say(f"Starting gale in namespaces: {options.load_balancers} load balancers, {options.nodes} servers.")
    lab.up(options)
    with lab.watch(pace.status_s) as watch:
        lab.wait_routing(STARTS_WITHIN_S, while_starting, watch)
        screen.say(f"All servers are healthy, {time.monotonic() - start_s:.1f} s after the start.")
        with lab.traffic(rate=pace.rate, duration_s=TRAFFIC_S, client=CLIENT) as traffic:
            acts = Demo(lab, traffic, watch, screen, check, pace)
            acts.first_answers()
            first = Figure("first requests forwarded after", f"{time.monotonic() - start_s:.1f} s")
            for number in [0] if once else count():
                played = acts.round(number)
            return [first, *played, *acts.totals()]


class Demo:
    """A Demo plays rounds of failures in a running lab.

    Requests may fail only before the first responses, and between the death of a machine and its removal by the load
    balancers. The demo raises LabError if any other request fails, if an open connection breaks together with its load
    balancer, or if a step takes too long.
    """

    def __init__(
        self,
        lab: Lab,
        traffic: TrafficFeed,
        watch: StatusFeed,
        screen: DemoScreen,
        check: Callable[[], None],
        pace: Pace,
    ) -> None:
        self._lab = lab
        self._topology = lab.topology
        # In this traffic, every request opens its own connection.
        self._traffic = traffic
        self._watch = watch
        self._screen = screen
        # This is called often, and raises an error to stop the demo.
        self._check = check
        self._pace = pace
        self._shown_s = 0.0
        self._act: Act | None = None
        self._kept: TrafficFeed | None = None
        self._windows: list[Window] = []
        self._faults = Faults(lab)

    def first_answers(self) -> None:
        """Wait until every load balancer has answered a request, and all agree on the leader."""

        def missing() -> str | None:
            servers = self._topology.api_servers
            if unknown := view.missing_for_leader(self._watch.latest, servers, other_than=None):
                return unknown
            totals = self._traffic.totals
            silent = [
                endpoint for endpoint in self._topology.endpoints if endpoint not in totals or not totals[endpoint].ok
            ]
            return f"no answer through {', '.join(silent)}" if silent else None

        answered = self._until(missing, "a request is answered through every load balancer")
        self._windows.append(Window(0.0, answered))

    def round(self, number: int) -> list[Figure]:
        """Play one round. `number` selects the node to kill."""
        node = self._topology.node_instances[number % self._topology.nodes]
        self._kept = None
        self._show_healthy_cluster()
        figures = [*self._kill_node(node), *self._restart_node(node)]
        holder = self._holder()
        with self._lab.traffic(
            concurrency=OPEN_CONNECTIONS,
            rate=OPEN_CONNECTIONS,
            keep=True,
            answer_timeout_s=OPEN_TIMEOUT_S,
            client=CLIENT,
        ) as kept:

            def missing() -> str | None:
                answered = sum_of(kept.totals.values()).ok
                return None if answered >= OPEN_CONNECTIONS else f"{answered} of {OPEN_CONNECTIONS} have an answer"

            self._until(missing, f"{OPEN_CONNECTIONS} open connections")
            self._kept = kept
            self._begin(f"Clients open {OPEN_CONNECTIONS} connections, and keep using them")
            self._watch_traffic()
            cut_s = time.monotonic()
            figures += self._power_off_holder(holder)
            if self._pace.restores_power:
                figures += self._power_on_lb(holder)
            figures.append(self._count_broken(kept, holder, cut_s))
        if unexpected := unexpected_failures(self._traffic.samples.copy(), self._windows):
            raise LabError(f"{len(unexpected)} requests failed that should not have, the first: {unexpected[0].kind}")
        return figures

    def totals(self) -> list[Figure]:
        """Return the summary of all requests since the demo started."""
        whole = sum_of(self._traffic.totals.values())
        return [
            Figure("requests answered in total", f"{whole.ok}; {shares(whole.nodes)}"),
            Figure("requests failed in total", kinds(whole.failures)),
            Figure(
                "latency, median and 99th percentile", f"{whole.percentile_ms(50)} ms, {whole.percentile_ms(99)} ms"
            ),
        ]

    # Steps

    def _begin(self, title: str, down: str = "") -> None:
        self._act = Act(title, down)
        self._screen.say(f"{title}.")

    def _show_healthy_cluster(self) -> None:
        self._screen.say(f"Clients behind a router connect to {self._topology.endpoints[0]}.")
        self._begin(f"All machines work: {self._holder().name} is active, and the others stand by")
        self._watch_traffic()

    def _kill_node(self, node: Instance) -> list[Figure]:
        """Kill a node, and measure how long the load balancers take to remove it."""
        self._begin(f"A server crashes: {node.name} is killed", down=node.name)
        killed = time.monotonic()
        self._lab.kill(node.name)
        removed = self._until(
            lambda: view.missing_for_removal(self._watch.latest, self._topology.api_servers, node.name),
            f"{node.name} is removed from every load balancer",
        )
        self._windows.append(Window(killed - IN_FLIGHT_S, removed + NOTICED_S))
        took = f"{removed - killed:.2f} s"
        self._screen.say(f"Every load balancer has removed {node.name}, {took} after the crash.")
        self._watch_traffic()
        lost = self._traffic.between(killed - SHOW_S).failures
        if lost["refused"]:
            raise LabError(f"{lost['refused']} requests were refused, though other nodes could have taken them")
        self._screen.say(f"Requests that failed because of the crash: {kinds(lost)}.")
        return [
            Figure(f"{node.name} killed: removed everywhere after", took),
            Figure("requests that failed until then", kinds(lost)),
        ]

    def _restart_node(self, node: Instance) -> list[Figure]:
        """Start a killed node, and measure how long it takes to receive traffic again."""
        self._begin(f"The server returns: {node.name} starts again")
        started = time.monotonic()
        self._lab.start(node.name)
        back = self._until(
            lambda: view.missing_for_routing(self._watch.latest, self._topology.api_servers, [node.name]),
            f"{node.name} gets traffic again from every load balancer",
            starting=node,
        )
        took = f"{back - started:.2f} s"
        self._screen.say(f"{node.name} is healthy and gets traffic again after {took}.")
        self._until(
            lambda: None if self._traffic.between(back + NOTICED_S).nodes[node.name] else "no request reached it",
            f"{node.name} answers again",
        )
        self._watch_traffic()
        return [Figure(f"{node.name} started: gets traffic everywhere after", took)]

    def _power_off_holder(self, lb: Instance) -> list[Figure]:
        """Simulate a power failure of the active load balancer: cut its links, kill it, and time the takeover."""
        leads = self._leader() == lb
        self._begin(f"The active load balancer dies: {lb.name} loses its power", down=lb.name)
        others = [api_server(other) for other in self._topology.lbs if other != lb]
        killed = time.monotonic()
        self._faults.isolate(lb.name)
        self._lab.kill(lb.name)

        def missing() -> str | None:
            reports = [self._watch.latest[server] for server in others if server in self._watch.latest]
            if view.holder(reports) in (None, lb.private):
                return "no other load balancer holds the address"
            return None

        held = self._until(missing, "another load balancer holds the clients' address")
        self._until(
            lambda: view.missing_for_leader(self._watch.latest, others, other_than=lb.private if leads else None),
            "the others agree on a leader",
        )
        self._windows.append(Window(killed - IN_FLIGHT_S, held + TCP_RETRANSMIT_S))
        took = f"{held - killed:.2f} s"
        self._screen.say(f"{self._holder(others).name} has taken over the address, {took} after the power cut.")
        self._watch_traffic()
        return [Figure(f"{lb.name} lost its power: a standby took over after", took)]

    def _power_on_lb(self, lb: Instance) -> list[Figure]:
        """Reconnect and start a load balancer, and measure how long it takes to catch up with the others."""
        self._begin(f"The load balancer returns: {lb.name} starts again")
        started = time.monotonic()
        self._faults.repair()
        self._lab.start(lb.name)
        servers = self._topology.api_servers
        caught_up = self._until(
            lambda: (
                view.missing_for_agreement(self._watch.latest, servers)
                or view.missing_for_agreement(self._watch.latest, servers, "applied_index")
            ),
            f"{lb.name} has caught up with the others",
            starting=lb,
        )
        took = f"{caught_up - started:.2f} s"
        self._screen.say(f"{lb.name} has caught up with the others after {took}.")
        self._watch_traffic()
        return [Figure(f"{lb.name} started: caught up with the others after", took)]

    def _count_broken(self, kept: TrafficFeed, lb: Instance, since_s: float) -> Figure:
        """Wait for the last response on every open connection. Raises LabError if one broke with the load balancer."""
        while time.monotonic() < since_s + ALL_SENT_S:
            self._poll()
        kept.stop()
        if kept.final is None:
            raise LabError(f"open connections get no answers since {lb.name} lost its power")
        failed = kept.between(since_s).failures
        if failed:
            raise LabError(f"{sum(failed.values())} open connections broke with {lb.name}: {kinds(failed)}")
        return Figure("open connections that broke with it", f"0 of {OPEN_CONNECTIONS}")

    # Waiting

    def _leader(self) -> Instance:
        """Wait until the load balancers agree on a leader, and return it."""

        leaders: list[Instance] = []

        def missing() -> str | None:
            named = view.leader(self._watch.latest.values())
            leaders[:] = [lb for lb in self._topology.lbs if lb.private == named]
            return None if leaders else "the load balancers name different leaders, or none"

        self._until(missing, "one leader")
        return leaders[0]

    def _holder(self, servers: Sequence[str] = ()) -> Instance:
        """Wait until one load balancer is active according to `servers` (by default all), and return it."""
        holders: list[Instance] = []

        def missing() -> str | None:
            reports = [self._watch.latest[server] for server in servers or self._watch.latest]
            holders[:] = [lb for lb in self._topology.lbs if lb.private == view.holder(reports)]
            return None if holders else "no load balancer holds the clients' address"

        self._until(missing, "one active load balancer")
        return holders[0]

    def _watch_traffic(self) -> None:
        """Show the traffic for a while between two steps."""
        end = time.monotonic() + self._pace.watched_s
        while time.monotonic() < end:
            self._poll()

    def _until(self, missing: Callable[[], str | None], what: str, starting: Instance | None = None) -> float:
        """Wait until `missing` returns None, and return the current time.

        Raises LabError if that takes too long, or if the instance in `starting` exits meanwhile.
        """
        deadline = time.monotonic() + STEP_WITHIN_S
        while why := missing():
            if time.monotonic() > deadline:
                raise LabError(f"{what}: not within {STEP_WITHIN_S:.0f} s: {why}")
            if starting:
                self._lab.check_running(starting.name)
            self._poll()
        return time.monotonic()

    def _poll(self) -> None:
        """Update the screen, check that the clients still run, and sleep for a moment."""
        self._check()
        if not (self._traffic.running and self._watch.running):
            raise LabError("the traffic generator or the status watcher has stopped")
        now = time.monotonic()
        if self._act and now - self._shown_s >= SHOW_S:
            self._shown_s = now
            traffic = self._traffic
            reports = self._watch.latest.copy()
            scene = observe(now, self._act, self._topology, traffic.samples.copy(), traffic.totals, reports)
            if self._kept:
                scene = replace(scene, kept=OPEN_CONNECTIONS, broken=sum_of(self._kept.totals.values()).failed)
            self._screen.show(scene)
        time.sleep(POLL_S)
