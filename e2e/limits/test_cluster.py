"""Tests a member's max_connections behind three active load balancers, as its server sees it.

The client spreads its connections by ECMP. Its route changes a second after a machine has died, as it would with BFD.
"""

import logging
import random
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial

import pytest

from e2e.chaos import delay
from e2e.limits.clients import FIRST_SYN_S, PLACES, Gauge, await_free, crowd, dial, free_places
from gale.dataplane.flows.inherited import PAUSE_MAX_S
from gale_lab import processes
from tests.support.commands import filtered, run
from tests.support.connections import answering, connect, open_socket, service_endpoint
from tests.support.floating import wait_for_standbys
from tests.support.labs import lenient_lab
from tests.support.listed_nodes import await_programs, edit, mismatch
from tests.support.waiting import until

OPTIONS = lenient_lab(nodes=2, agentless=True, routed=True)
pytestmark = [pytest.mark.release, pytest.mark.discards, pytest.mark.timeout(600)]
log = logging.getLogger(__name__)

ALL, SURVIVORS = ("lb-0", "lb-1", "lb-2"), ("lb-0", "lb-2")
SERVICES = {"near": (7000, "node-0"), "far": (7001, "node-1"), "drift": (7002, "node-0")}
ROUND_TRIP_S = 0.002
"""The far server answers this late. Until it does, only one load balancer knows of a connection."""
SETTLED_S = 3
"""All load balancers know of a connection's end after this time."""
CHURN_S, BURSTS, DRIFT_S = 3, 3, 180
OVERSHOOT_MAX = PLACES // 2
ECHO, DOWNLOAD, CLOSE = b"e", b"d", b"c"


def serve(gauge, connection):
    with gauge:
        while (request := connection.recv(1)) == ECHO:
            connection.sendall(ECHO)
        if request == DOWNLOAD:  # The kernel sends no reset when this timeout ends a connection.
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 3_000)
            while True:
                connection.sendall(bytes(1_000))
                time.sleep(0.05)


def echoes(sock):
    sock.sendall(ECHO)
    return sock.recv(1) == ECHO


def route(lab, names):
    hops = "".join(f" nexthop via {lab.topology.instance(name).public}" for name in names)
    run(lab, "client", f"ip route replace {service_endpoint(lab)[0]}{hops}")


def free_on_each(lab, to, names):
    found = []
    for name in names:
        route(lab, [name])
        time.sleep(SETTLED_S)
        found.append(free_places(lab, to))
    route(lab, names)
    return found


def set_up(lab):
    switch, far_port = lab.topology.switch_namespace, lab.topology.port(lab.topology.instance("node-1"), "private")
    rewire = delay.REWIRE.replace("client-pub", far_port).replace("master public", "master private")
    processes.run_command(processes.namespace_command(switch, ["ip", "-batch", "-"]), rewire)
    processes.spawn(switch, [sys.executable, "-P", delay.__file__, str(ROUND_TRIP_S / 2)], lab.store.log("delay"))
    tables = "".join(
        f'[[service]]\nname = "{name}"\nport = {port}\nnodes = ["{node}"]\nmax_connections = {PLACES}\n'
        'check = { http = "/", port = 80 }\n'
        for name, (port, node) in SERVICES.items()
    )
    edit(lab, lambda text: text + tables)
    await_programs(lab)
    wait_for_standbys(lab)
    run(lab, "client", "sysctl net.ipv4.fib_multipath_hash_policy=1")
    route(lab, ALL)
    for port, _ in SERVICES.values():
        await_free(lab, service_endpoint(lab, port), within_s=60)


def churn(lab, to, gauge, clients, hold_s, during=lambda: None):
    """Return the connections a second and the overshoot, with clients that soon try again if they get no answer."""
    completed = []

    def visit(is_over):
        with suppress(TimeoutError), dial(to, random.uniform(0.05, 0.15)) as sock:
            assert echoes(sock)
            time.sleep(hold_s)
            sock.sendall(CLOSE)
            assert not sock.recv(1)
            completed.append(not is_over.is_set())

    with crowd(lab, [visit] * clients):
        time.sleep(1)  # The clients' start is a burst.
        completed.clear()
        gauge.peak, began_s = 0, time.monotonic()
        during()
        time.sleep(CHURN_S)
        took_s = time.monotonic() - began_s
    return round(sum(completed) / took_s), max(0, gauge.peak - PLACES)


def burst(lab, to, gauge):
    """Send five times as many SYNs as there are places, at once, and return the overshoot."""
    time.sleep(SETTLED_S)
    gauge.peak = 0
    with ExitStack() as stack:
        for sock in [stack.enter_context(open_socket(lab, "client", to[0])) for _ in range(5 * PLACES)]:
            sock.setblocking(False)
            sock.connect_ex(to)
        time.sleep(FIRST_SYN_S / 2)
    return gauge.peak - PLACES


def overload(lab, name, gauge):
    to, rates = service_endpoint(lab, SERVICES[name][0]), {}
    for machines in (ALL[:1], ALL):
        route(lab, machines)
        rates[machines], overshoots = zip(
            churn(lab, to, gauge, PLACES // 2, 0.05), churn(lab, to, gauge, 3 * PLACES, 0.1), strict=True
        )
        bursts = [burst(lab, to, gauge) for _ in range(BURSTS if machines == ALL else 1)]
        figures = name, len(machines), rates[machines], overshoots, bursts
        log.warning("%s server, %d machines, half and triple load: %s a second, overshoot %s; bursts: %s", *figures)
        assert PLACES + min(bursts) >= PLACES // len(ALL), "a burst gets at least one machine's share of the places"
        assert max(*overshoots, *bursts) <= (OVERSHOOT_MAX if machines == ALL else 0)
    assert free_on_each(lab, to, ALL) == [PLACES] * len(ALL)
    return [several / single for several, single in zip(rates[ALL], rates[ALL[:1]], strict=True)]


def vanish(lab, gauge):
    """Fill all places with idle connections, and with downloads that both ends give up without a packet."""
    to = service_endpoint(lab, SERVICES["drift"][0])
    with ExitStack() as stack:
        sockets = [stack.enter_context(connect(lab, "client", to)) for _ in range(PLACES)]
        idle, vanishing = sockets[:5], sockets[5:]
        assert all(map(echoes, sockets))
        for sock in vanishing:
            sock.sendall(DOWNLOAD)
            assert sock.recv(1)
        ports = ", ".join(str(sock.getsockname()[1]) for sock in vanishing)
        with filtered(lab, "client", f"tcp sport {to[1]} tcp dport {{ {ports} }} drop"):
            began_s = time.monotonic()
            time.sleep(10)
            assert (gauge.now, free_places(lab, to)) == (len(idle), 0), "the server has given up silently"
            await_free(lab, to, len(vanishing), DRIFT_S - 10)
            log.warning("the places of vanished clients were free after %.0f s", time.monotonic() - began_s)
            assert free_on_each(lab, to, ALL) == [len(vanishing)] * len(ALL), "idle connections keep their places"
        assert all(map(echoes, idle))


def free_beside_unclosed(lab):
    """Return each machine's free places while the server has closed some connections, and their client has not."""
    to = service_endpoint(lab, SERVICES["near"][0])
    with ExitStack() as stack:
        for sock in [stack.enter_context(connect(lab, "client", to)) for _ in range(PLACES // 2)]:
            sock.sendall(CLOSE)
            assert not sock.recv(1)
        return free_on_each(lab, to, ALL)


def test_the_maximum_holds_for_the_cluster_and_no_place_stays_blocked(lab, faults):
    """The drift takes minutes of waiting, so it runs beside the overload."""
    gauges = {name: Gauge() for name in SERVICES}

    def lose_machine():
        time.sleep(2)
        faults.power_off("lb-1")
        time.sleep(1)
        route(lab, SURVIVORS)

    with ExitStack() as stack:
        for name, (port, node) in SERVICES.items():
            stack.enter_context(answering(lab, node, port, partial(serve, gauges[name])))
        set_up(lab)
        drifting = stack.enter_context(ThreadPoolExecutor(1)).submit(vanish, lab, gauges["drift"])
        shares = [share for name in ("near", "far") for share in overload(lab, name, gauges[name])]
        beside_unclosed = free_beside_unclosed(lab)
        log.warning("free places beside connections that only the server has closed: %s", beside_unclosed)
        drifting.result()

        to = service_endpoint(lab, SERVICES["far"][0])
        with ExitStack() as kept:
            lasting = [kept.enter_context(connect(lab, "client", to)) for _ in range(PLACES // 2)]
            rate, overshoot = churn(lab, to, gauges["far"], 3 * PLACES, 0.1, lose_machine)
            log.warning("across the loss of a machine: %d a second, overshoot %d", rate, overshoot)
            assert overshoot <= OVERSHOOT_MAX
            assert all(map(echoes, lasting))
        # The dead machine has not reported its last ends, so the survivors have to probe those connections.
        took_s = until(lambda: mismatch(free_on_each(lab, to, SURVIVORS), [PLACES] * len(SURVIVORS)), DRIFT_S)
        log.warning("all places were free on both survivors within %.0f s", took_s)
        assert took_s <= PAUSE_MAX_S + 15
        faults.power_on("lb-1")
        until(lambda: None if to[0] in run(lab, "lb-1", "ip address show lo") else "its announcement", 90, 0.5)
        wait_for_standbys(lab)
        assert free_on_each(lab, to, ALL) == [PLACES] * len(ALL)
    assert beside_unclosed == [PLACES] * len(ALL)
    assert min(shares) >= 0.7, "three machines complete almost as many connections as one"
