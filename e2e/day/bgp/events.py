"""Implements the events at the site with BGP. Each returns its title for the table."""

import signal
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from e2e.comparison.clients import Connection, side_by_side
from e2e.day.bgp.clients import ASLEEP, BUSY
from e2e.day.bgp.records import Drain
from e2e.day.bgp.rules import DRAIN_ENDS_WITHIN_S
from e2e.day.bgp.side import DIRECT_PORTS, RoutedSide
from e2e.day.bgp.site import BALANCERS, SERVERS
from e2e.day.events import CUT_OFF_S, DEAD_S, DISK_STALL_S
from e2e.day.run import wait_for
from gale_lab import processes, switch_ports
from gale_lab.clients.feed import python

LEADER_PAUSE_S, NO_ROUTING_S, SETTLES_S = 0.7, 15, 3
LEAVING, REWEIGHTED = SERVERS[:2]
"""Only the first of these is ever drained, so that connections to the other servers can sleep all day."""

Event = Callable[[RoutedSide], str]
EVENTS: dict[str, Event] = {}


def event(function: Event) -> Event:
    EVENTS[function.__name__] = function
    return function


# These events are the pair's.


@event
def quiet(side: RoutedSide) -> str:
    time.sleep(side.seconds)
    return "no event"


@event
def night(side: RoutedSide) -> str:
    for clients in side.traffic.kinds:
        clients.makes_new_requests = False
    time.sleep(side.seconds)
    for clients in side.traffic.kinds:
        clients.makes_new_requests = True
    return "no event, no new clients"


@event
def wake(side: RoutedSide) -> str:
    side_by_side(Connection.use, side.traffic.having(ASLEEP))
    return "sleeping clients return"


@event
def deployment(side: RoutedSide) -> str:
    side.gale.ctl("node drain", LEAVING)
    time.sleep(SETTLES_S)
    left_s = time.time()
    _leave(side, LEAVING)
    side.gale.ctl("node drain --wait --within 90s", LEAVING, code=None)
    side.records.drains.append(Drain("node drain --wait", left_s, time.time()))
    side.gale.stop_server(LEAVING)
    side.gale.start_server(LEAVING)
    side.gale.ctl("node undrain", LEAVING)
    return "deployment"


@event
def reload(side: RoutedSide) -> str:
    side.gale.has_staging = not side.gale.has_staging
    side.gale.reload()
    return "reload"


@event
def upgrade(side: RoutedSide) -> str:
    """Restart each gale-lb without a drain, as a package does. Restart the agents too if they run a release."""
    hosts = side.site.hosts
    release = hosts[BALANCERS[0]].release
    for name in side.gale.hosts:
        with side.absent(name):
            side.gale.upgrade(name)
    for name in side.gale.servers:
        if hosts[name].release:
            agent = side.gale.signal(name, signal.SIGTERM)
            time.sleep(SETTLES_S)
            _leave(side, name)
            processes.end(processes.wait_gone([agent], 90), 10)
            hosts[name].release = None
            side.gale.start_agent(name)
            side.gale.await_ready()
    return f"upgrade from {release.name}" if release else "rolling restart"


@event
def reboot(side: RoutedSide) -> str:
    name = side.gale.leader()
    with side.absent(name):
        side.gale.ctl("cluster drain", side.site.hosts[name].ip)
        time.sleep(2)
        side.gale.stop(name)
        side.routing.stop(name)
        side.gale.power_off(name)
        side.power_on(name)
        side.gale.await_ready()
        side.gale.ctl("cluster undrain", side.site.hosts[name].ip)
    return f"drain and reboot of leader {name}"


def _die_and_return(side: RoutedSide, name: str) -> str:
    with side.absent(name):
        side.gale.power_off(name)
        time.sleep(DEAD_S)
        side.power_on(name)
    return name


@event
def death(side: RoutedSide) -> str:
    return f"death of leader {_die_and_return(side, side.gale.leader())}"


@event
def follower_death(side: RoutedSide) -> str:
    return f"death of follower {_die_and_return(side, side.gale.follower())}"


def _snapshot(side: RoutedSide, name: str) -> str:
    with side.absent(name):
        side.site.snapshot(name)
    return name


@event
def leader_snapshot(side: RoutedSide) -> str:
    return f"snapshot of leader {_snapshot(side, side.gale.leader())}"


@event
def server_snapshot(side: RoutedSide) -> str:
    return f"snapshot of server {_snapshot(side, LEAVING)}"


@event
def stalled_disks(side: RoutedSide) -> str:
    """Freeze all load balancers' disks, and ask for a change, because an idle gale writes nothing."""
    side.site.freeze_disks()
    try:
        end_s = time.monotonic() + DISK_STALL_S
        side.gale.ctl("node weight --timeout 3", LEAVING, 2, code=None)
        time.sleep(max(0, end_s - time.monotonic()))
    finally:
        side.site.thaw_disks()
    side.gale.ctl("node weight --timeout 15", LEAVING, "own")
    return "stalled disks"


@event
def busy_neighbour(side: RoutedSide) -> str:
    side.site.load_processors(side.seconds)
    return "busy neighbour"


def _silence(side: RoutedSide, name: str, interface: str) -> str:
    with side.absent(name):
        side.site.cut_link(name, interface)
    return name


@event
def dead_switch_port(side: RoutedSide) -> str:
    """Cut a load balancer off from the servers and its peers. BFD notices nothing, so gale must withdraw."""
    return f"dead private port of leader {_silence(side, side.gale.leader(), 'private')}"


@event
def follower_group(side: RoutedSide) -> str:
    """Cut off a load balancer and a server together, as if their hypervisor had lost its uplink."""
    name = side.gale.follower()
    with side.absent(name, LEAVING), switch_ports.uplink_down(side.site.topology, name, LEAVING):
        time.sleep(CUT_OFF_S)
    return f"follower {name} and a server cut off"


# These events concern the routing.


@event
def rehash(side: RoutedSide) -> str:
    side.site.rehash()
    return "rehash"


@event
def fourth_machine(side: RoutedSide) -> str:
    name = BALANCERS[3]
    side.routing.start(name)
    try:
        side.gale.join(name)
    except AssertionError as error:
        side.report(f"{name} could not join without --interface: {error}")
        side.gale.join(name, "--interface public")
    side.gale.reload()
    side.gale.await_ready()
    side.await_routes(name)
    return "a fourth machine and its source"


@event
def routing_restart(side: RoutedSide) -> str:
    with side.absent(name := side.gale.follower()):
        side.routing.stop(name)
        time.sleep(1)
        side.routing.start(name)
    return f"restart of the routing daemon on {name}"


@event
def no_routing(side: RoutedSide) -> str:
    """Stop every routing daemon. No client is served then, and the status must not deny that."""
    with side.absent(*side.gale.hosts), ThreadPoolExecutor() as pool:
        list(pool.map(side.routing.stop, side.gale.hosts))
        time.sleep(NO_ROUTING_S)
        list(pool.map(side.routing.start, side.gale.hosts))
    return "no routing daemon runs"


@event
def silent_uplink(side: RoutedSide) -> str:
    """Let a public link carry nothing. BFD removes the route, but gale must move the source."""
    return f"silent uplink of follower {_silence(side, side.gale.follower(), 'public')}"


@event
def leader_pause(side: RoutedSide) -> str:
    side.gale.signal(name := side.gale.leader(), signal.SIGSTOP)
    try:
        time.sleep(LEADER_PAUSE_S)
    finally:
        side.gale.signal(name, signal.SIGCONT)
    return f"pause of leader {name} for {LEADER_PAUSE_S} s"


# These events move slots. The idle connections then stay silent for `side.seconds`, which outlasts gale's timers.


def _alone(side: RoutedSide) -> str:
    return ""


def _with_rehash(side: RoutedSide) -> str:
    side.site.rehash()
    return ", and a rehash"


def _with_death(side: RoutedSide) -> str:
    return f", and {death(side)}"


def _meanwhile(side: RoutedSide, other: Event) -> str:
    """Let the other event happen at once, and wait until the slots have been in their new place for long enough."""
    end_s = time.monotonic() + side.seconds
    title = other(side)
    time.sleep(max(0, end_s - time.monotonic()))
    return title


def _add_server(side: RoutedSide, other: Event) -> str:
    side.gale.add_server(SERVERS[len(side.gale.servers)])
    side.gale.await_ready()
    return f"new server{_meanwhile(side, other)}"


def _reweight(side: RoutedSide, other: Event) -> str:
    (weight,) = (3 if node["weight"] == 1 else 1 for node in side.gale.page()["nodes"] if node["name"] == REWEIGHTED)
    side.gale.ctl("node weight", REWEIGHTED, weight)
    return f"weight {weight} for a server{_meanwhile(side, other)}"


def _leave(side: RoutedSide, server: str, only: Callable[[Connection], bool] = lambda connection: True) -> None:
    """Let the clients of a drained server finish, and connect again."""
    side_by_side(Connection.renew, list(filter(only, side.traffic.connected_to(server))))


def _watch_drain(side: RoutedSide, program: str, process: processes.Process, other: Event) -> str:
    """Record when a process ends that waits for the drain of LEAVING.

    The busy clients and those of l4 leave early, so that only silent connections in l2 and l3 are left to wait for.
    """

    def await_end() -> float:
        wait_for(lambda: not processes.alive(process), side.seconds + 120)
        return time.time()

    with ThreadPoolExecutor(2) as pool:
        ended = pool.submit(await_end)
        title = pool.submit(_meanwhile, side, other)
        time.sleep(SETTLES_S)
        _leave(
            side,
            LEAVING,
            lambda connection: connection.name.startswith(BUSY) or connection.clients.kind.startswith("l4"),
        )
        title.result()
        assert side.traffic.connected_to(LEAVING), f"no client is left on {LEAVING}"
        left_s = time.time()
        _leave(side, LEAVING)
        if waiting := processes.wait_gone([process], 2 * DRAIN_ENDS_WITHIN_S):
            sockets = side.site.hosts[LEAVING].shell(f"ss -Hntoi state connected exclude time-wait {DIRECT_PORTS}")
            side.report(f"{program} did not end, and {LEAVING} had these sockets: {sockets or 'none'}")
        processes.end(waiting, 10)
    side.records.drains.append(Drain(program, left_s, ended.result()))
    return title.result()


def _drain(side: RoutedSide, other: Event) -> str:
    side.gale.ctl("node drain", LEAVING)
    command = f"gale.cli.ctl node drain {LEAVING} --wait --within 10m".split()
    waiting = side.site.hosts[side.gale.follower()].spawn("drain", *python(*command))
    title = _watch_drain(side, "node drain --wait", waiting, other)
    side.gale.ctl("node undrain", LEAVING)
    return f"drain of a server{title}"


def _stop_agent(side: RoutedSide, other: Event) -> str:
    title = _watch_drain(side, "gale-node", side.gale.signal(LEAVING, signal.SIGTERM), other)
    side.gale.start_agent(LEAVING)
    return f"stop of an agent{title}"


CHANGES = {"new_server": _add_server, "weight": _reweight, "server_drain": _drain, "agent_stop": _stop_agent}
for _name, _change in CHANGES.items():
    for _suffix, _other in (("", _alone), ("_with_rehash", _with_rehash), ("_with_death", _with_death)):
        EVENTS[_name + _suffix] = partial(_change, other=_other)
