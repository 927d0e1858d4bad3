"""Tests that open connections survive any fault of a floating address's holder, and that there are never two."""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

import pytest

from e2e.faults.results import Results
from gale_lab.cluster import Lab
from tests.support import helpers
from tests.support.commands import run
from tests.support.connections import service_addresses, web_page
from tests.support.ctl import Ctl
from tests.support.faults import HostFaults
from tests.support.floating import (
    POLL_S,
    FailoverLoad,
    holder,
    is_leader,
    move_address,
    under_flows,
    wait_for_holder,
    wait_for_new_holder,
)
from tests.support.labs import SITE
from tests.support.reconfigure import reconfigured
from tests.support.startup import start
from tests.support.waiting import until, until_equal

OPTIONS = SITE
FLOWS, FLOWS_SHORT = 1_000, 200
SETTLES_S = 3.0  # The clients watch this long after a move, so that they would see a second holder.
MIRRORED = 'gale_packets_total{action="keep",verdict="flow_mirrored"}'
at_usual_wait = pytest.mark.fresh_lab
"""The brief faults of earlier tests count as false alarms, after which a silent machine gets more time."""


def check(results: Results, loads: Sequence[FailoverLoad], what: str, how: str, bound_s: float) -> None:
    """Record the failovers, and require that no connection broke or waited too long and no ARP request got two
    replies."""
    broken, opened = sum(load.broken for load in loads), sum(load.flows.rounds[0].opened for load in loads)
    twice = sum(load.answers.twice for load in loads)
    requests = sum(len(load.answers.by_request) for load in loads)
    longest_s = max(load.longest_s() for load in loads)
    answered = all(load.answers.answered for load in loads)
    results.check(
        "failover",
        f"{what}: {how}",
        f"none breaks or waits over {bound_s:g} s; no ARP request is answered twice",
        f"{broken} of {opened} broke, longest wait {longest_s:.2f} s; {twice} of {requests} answered twice",
        not broken and results.in_time(longest_s <= bound_s) and not twice and answered,
    )


@contextmanager
def router_sending_to(lab: Lab, name: str) -> Iterator[None]:
    """Make the router send the floating address's packets to this load balancer, whatever is announced."""
    mac = run(lab, name, "ip -brief link show public").split()[2]
    neighbour = f"ip neighbour replace {service_addresses(lab)[0]} dev public"
    run(lab, "router-0", f"{neighbour} lladdr {mac} nud permanent")
    yield
    lab.run("router-0", f"{neighbour} nud stale".split())


def fail_over(lab: Lab, count: int, holder: str, fault: Callable[[str], None]) -> FailoverLoad:
    """Inject a fault into the holder under load, and let the clients watch until the move has settled."""
    with under_flows(lab, count) as load:
        fault(holder)
        wait_for_new_holder(lab, holder)
        time.sleep(SETTLES_S)
    return load


@pytest.fixture
def count(long: bool) -> int:
    return FLOWS if long else FLOWS_SHORT


@pytest.mark.release
@at_usual_wait
def test_the_machine_of_the_holder_dies(lab: Lab, faults: HostFaults, results: Results, count: int, long: bool) -> None:
    leading, following = list[FailoverLoad](), list[FailoverLoad]()
    for _ in range(6 if long else 2):
        victim = wait_for_holder(lab)
        role_group = leading if is_leader(lab, victim) else following
        role_group.append(fail_over(lab, count, victim, faults.power_off))
        faults.repair()
        lab.start(victim)
        lab.wait_routing(30)
    for role_loads, role, bound_s in ((following, "it was a follower", 1.0), (leading, "it was the leader", 2.0)):
        if role_loads:
            how = f"{count} connections, {role}, rounds: {len(role_loads)}"
            check(results, role_loads, "the active load balancer's machine dies", how, bound_s)


@pytest.mark.thorough("moves a floating address")
def test_connections_continue_that_only_the_kernel_has_replicated(
    lab: Lab, faults: HostFaults, results: Results, count: int
) -> None:
    victim = wait_for_holder(lab)
    survivors = helpers.others(lab, victim)

    def mirrored() -> float:
        pages = "".join(web_page(lab, name, "/metrics") for name in survivors)
        return sum(float(line.split()[1]) for line in pages.splitlines() if line.startswith(MIRRORED))

    before = mirrored()
    faults.block_replication(victim)
    with under_flows(lab, count) as load:
        faults.isolate(victim)
        wait_for_new_holder(lab, victim)
    assert mirrored() - before >= count
    crossed = load.flows.rounds[-1].crossed
    results.check(
        "failover",
        f"the active load balancer's machine dies: {count} connections that its gale-lb could not send",
        "all continue; none gets another's data",
        f"{load.broken} broke; {crossed} responses went to the wrong client",
        not load.broken and not crossed,
    )


@pytest.mark.release
def test_the_stream_replicates_flows_if_the_kernels_messages_are_blocked(
    lab: Lab, faults: HostFaults, count: int
) -> None:
    victim = wait_for_holder(lab)
    ctl = Ctl.of(lab, helpers.others(lab, victim)[0])

    def missing(mirrored: bool) -> str | None:
        """Return None once both standbys are current, and report the kernel's messages as they should."""
        copies = ctl.json("address list", code=(0, 1))[0]["replication"].values()
        is_warned = "would break the youngest connections" in str(ctl.json("cluster status", code=(0, 1)))
        reported = [(each["mirrored"], each["delay_ms"] < 1_000) for each in copies]
        return None if reported == [(mirrored, True)] * 2 and is_warned != mirrored else f"{copies}, {is_warned}"

    until(partial(missing, True), within_s=30, pause_s=POLL_S)
    faults.block_mirror(victim)
    with under_flows(lab, count) as load:
        time.sleep(SETTLES_S)  # An earlier report may describe the stream as it was before the flows opened.
        until(partial(missing, False), within_s=30, pause_s=POLL_S)
        faults.isolate(victim)
        wait_for_new_holder(lab, victim)
    assert not load.broken


@pytest.mark.thorough("moves a floating address")
def test_an_address_does_not_move_to_a_load_balancer_that_lacks_its_flows(lab: Lab, faults: HostFaults) -> None:
    name = wait_for_holder(lab)
    target = helpers.others(lab, name)[0]
    address, to = lab.topology.endpoints[0].partition(":")[0], str(lab.topology.instance(target).private)

    def missing_lag() -> str | None:
        copies = Ctl.of(lab, target).json("address list", code=(0, 1))[0]["replication"]
        return None if copies[f"{to}:9090"]["lag_ms"] > 1_000 else f"{copies}"

    faults.block_replication(name)
    until(missing_lag, within_s=30, pause_s=POLL_S)
    refused = Ctl.of(lab, name).run("address move", address, to, code=1)
    assert holder(lab, name) == name
    assert "has not received the flows" in refused.stderr
    faults.repair()
    move = partial(Ctl.of(lab, name).run, "address move", address, to, code=(0, 1))
    until(lambda: moved.stderr if (moved := move()).returncode else None, within_s=30, pause_s=POLL_S)
    assert holder(lab, name) == target


@pytest.mark.release
def test_the_holders_program_is_killed_or_paused(lab: Lab, faults: HostFaults, results: Results, count: int) -> None:
    name = wait_for_holder(lab)
    with under_flows(lab, count) as load:
        lab.kill(name)
        wait_for_new_holder(lab, name)
        start(lab, name)
        wait_for_holder(lab)
    check(results, [load], "gale-lb of the active load balancer is killed", f"{count} connections", 0.3)
    name = wait_for_holder(lab)
    with under_flows(lab, count) as load:
        faults.pause(name)
        wait_for_new_holder(lab, name)
        faults.resume(name)
        time.sleep(SETTLES_S)
    check(results, [load], "gale-lb of the active load balancer is paused", f"{count} connections", 0.3)


@pytest.mark.release
@pytest.mark.fresh_lab  # The preference does not undo an operator's move, which another test may have made.
def test_the_address_returns_to_the_load_balancer_that_it_prefers(lab: Lab, results: Results, count: int) -> None:
    with reconfigured(lab, prefer="lb-0"):
        until_equal(partial(holder, lab), "lb-0", within_s=100)
        lab.stop("lb-0")
        wait_for_new_holder(lab, "lb-0")
        lab.start("lb-0")
        with under_flows(lab, count) as load:
            until_equal(partial(holder, lab), "lb-0", within_s=100)
            time.sleep(SETTLES_S)
    check(results, [load], "the address returns to the load balancer that it prefers", f"{count} connections", 0.3)


@pytest.mark.release
@pytest.mark.parametrize("interface", ["public", "private"])
@at_usual_wait
def test_a_link_of_the_holder_is_unplugged(
    lab: Lab, faults: HostFaults, results: Results, count: int, interface: str
) -> None:
    """Unplugging the private link also cuts off a leader, so the others must elect a new one first."""
    name = wait_for_holder(lab)
    elects = interface == "private" and is_leader(lab, name)
    load = fail_over(lab, count, name, partial(faults.unplug, interface=interface))
    how = f"{count} connections{', it was the leader' if elects else ''}"
    check(results, [load], f"the active load balancer's {interface} cable is pulled", how, 2.0 if elects else 1.0)


@pytest.mark.release
@at_usual_wait
def test_the_holder_is_cut_off_from_the_others(lab: Lab, faults: HostFaults, results: Results, count: int) -> None:
    load = fail_over(lab, count, wait_for_holder(lab), lambda name: faults.partition([name], helpers.others(lab, name)))
    how = f"{count} connections, cables up"
    check(results, [load], "the active load balancer is cut off from the others", how, 1.0)


@pytest.mark.thorough("moves a floating address")
def test_a_router_ignores_the_announcement_of_a_move(lab: Lab, results: Results, count: int) -> None:
    """The new holder's copies have outdated sequence numbers, so it has to see the clients' segments."""
    name = wait_for_holder(lab)
    with router_sending_to(lab, name), under_flows(lab, count) as load:
        time.sleep(1.0)  # Each connection goes on after it has been replicated.
        move_address(lab, helpers.others(lab, name)[0], asked=name)
        time.sleep(SETTLES_S)
    check(results, [load], "a router ignores the announcement of a move", f"{count} connections", 0.3)


@pytest.mark.release
def test_two_of_three_die(lab: Lab, faults: HostFaults, results: Results, count: int) -> None:
    """The survivor has no majority. It takes the address that nobody answers for, and keeps it afterwards."""
    name = wait_for_holder(lab)
    victims = [name, helpers.others(lab, name)[0]]
    with under_flows(lab, count, answer_within_s=30) as load:
        for victim_name in victims:
            faults.power_off(victim_name)
        time.sleep(6.0 + SETTLES_S)
    check(results, [load], "two of three die, the active load balancer among them", f"{count} connections", 6.0)
    (survivor,) = helpers.others(lab)
    with under_flows(lab, count) as load:  # Only the survivor knows these connections.
        faults.repair()
        for victim_name in victims:
            lab.start(victim_name)
        lab.wait_routing(30)
        time.sleep(SETTLES_S)
    check(results, [load], "the two return", f"{count} connections that the survivor has opened alone", 1.0)
    assert wait_for_holder(lab) == survivor
