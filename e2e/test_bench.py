"""Runs measurements of bench/ in their shortest form, and checks that their figures are plausible."""

import os
import re
import signal
import time
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from bench import failover, packages
from bench.capacity.cases import CASES, CONTESTANTS, GALE, NFTABLES
from bench.capacity.cluster import Gale
from bench.capacity.lasting import measure_lasting
from bench.capacity.reflector import CLIENTS
from bench.capacity.testbed import built_testbed as capacity_testbed
from bench.capacity.turns import measure_case
from bench.clusters import RECOMMENDED, started_haproxy
from bench.forwarder_lab import FORWARDER_CORE, LOAD_CORE, shell
from bench.large_lab import SimulatedNodes, large_lab, pid_of
from bench.node_simulator import name_of
from bench.sustained.measurement import Plan, apply_load, measure
from bench.sustained.outcomes import POWER_CUT, STEADY
from bench.sustained.rivals import start_nftables
from bench.sustained.testbed import built_testbed
from bench.sustained.workloads import WORKLOADS
from e2e.comparison.hosts import stopped_lab
from gale_lab.options import LabOptions
from tests.support.ctl import Ctl
from tests.support.labs import lab_prefix
from tests.support.waiting import until

pytestmark = pytest.mark.release
needs_packages = pytest.mark.skipif(
    bool(packages.missing()), reason=f"no {', '.join(packages.missing())}: bench.capacity installs it"
)
needs_two_cores = pytest.mark.skipif(
    not {LOAD_CORE, FORWARDER_CORE} <= os.sched_getaffinity(0), reason="the forwarder needs a core of its own"
)


@needs_packages
@needs_two_cores
@pytest.mark.timeout(400)
def test_every_contestant_carries_its_cases_undamaged_and_gale_survives_the_power_cut() -> None:
    with capacity_testbed(lab_prefix("gale-bench"), CONTESTANTS) as testbed:
        for case in CASES.values():
            rounds = measure_case(testbed, replace(case, flows=min(case.flows, 2_000)), rounds=1, seconds=0.3)
            assert tuple(rounds) == case.contestants
            for name, (turn,) in rounds.items():
                assert turn.rate > 0, (case.label, name)
                assert 0 < turn.load < 1.1, (case.label, name)
                assert not re.search("checksum|damaged|spliced", str(turn.incidents)), (case.label, name)
        gale = testbed.contestants[GALE]
        assert isinstance(gale, Gale)
        (lasting,), cut = measure_lasting(testbed, gale, rounds=1, rate=1_000)
    assert lasting.holder.rate == pytest.approx(1_000, rel=0.3)
    assert cut.answered[-1] == cut.connections > 0


DAMAGE = {
    "tcp checksum set 0x1234": "had a wrong checksum",
    "@th,480,8 set 0x55": "sampled payloads were damaged",
    "numgen inc mod 10000 0 drop": "failed, while the virtual links lost",
}
"""DAMAGE maps a rule of nftables to the incident that it must cause."""


@needs_packages
@needs_two_cores
def test_the_capacity_benchmark_reports_damaged_and_lost_packets() -> None:
    with capacity_testbed(lab_prefix("gale-bench"), [NFTABLES]) as testbed:
        namespace = testbed.contestants[NFTABLES].machine.namespace
        shell(namespace, "nft 'add chain ip balancer faults { type filter hook forward priority 0; }'")
        for rule, incident in DAMAGE.items():
            shell(namespace, f"nft 'flush chain ip balancer faults; add rule ip balancer faults ip length 104 {rule}'")
            (turn,) = measure_case(testbed, CASES["requests"], rounds=1, seconds=0.3)[NFTABLES]
            assert incident in str(turn.incidents), rule


@needs_packages
@needs_two_cores
def test_the_capacity_benchmark_reports_that_gale_moved_its_address_and_refused_clients() -> None:
    with capacity_testbed(lab_prefix("gale-bench"), [GALE]) as testbed:
        gale = testbed.contestants[GALE]
        assert isinstance(gale, Gale)
        gale.cluster.move(gale.standbys[0].name)
        (moved,) = measure_case(testbed, CASES["requests"], rounds=1, seconds=0.3)[GALE]
        Ctl.of(testbed.lab)("client ban", CLIENTS[4])
        (refused,) = measure_case(testbed, CASES["connections"], rounds=1, seconds=0.3)[GALE]
    assert moved.rate > 0
    assert "the address moved" in moved.incidents
    assert refused.rate == 0
    assert "`banned`" in str(refused.incidents)


@needs_packages
@needs_two_cores
def test_haproxy_keeps_its_connections_in_a_reload_but_not_in_a_crash() -> None:
    """The comparison must be fair to HAProxy, and must notice connections that are lost."""
    with stopped_lab(lab_prefix("gale-bench"), RECOMMENDED) as lab:
        cluster = started_haproxy(lab)
        cluster.await_redundancy()
        active = cluster.await_holder()
        reloaded, crashed = (
            failover.watch(cluster, 10, partial(event, active)) for event in (cluster.restart, cluster.crash)
        )
    assert (reloaded[failover.BROKEN], crashed[failover.BROKEN]) == (0, 100)


LIGHT_LOADS = {name: replace(workload, rate=50) for name, workload in WORKLOADS.items()}


@needs_packages
@pytest.mark.parametrize("product", ["nginx", "nftables"])
def test_the_rivals_serve_every_sustained_workload(product: str) -> None:
    for name, row in measure(Plan(product, LIGHT_LOADS, seconds=2))["workloads"].items():
        counts = row["phases"][STEADY]
        assert counts["sent"], name
        assert (counts["failed"], row["foreign_by_s"]) == (0, {}), name


@needs_packages
def test_the_sustained_load_notices_lost_and_foreign_datagrams() -> None:
    """The foreign answers go to a port and to an address at which no socket is open."""
    workloads = {name: LIGHT_LOADS[name] for name in ("exchanges", "lasting", "one-way", "tcp", "glibc")}
    faults = """table ip faults { chain leaving {
        type filter hook postrouting priority 200
        udp sport 5001 udp dport set 9
        udp sport 1812 ip daddr set 10.79.255.1
        th dport { 53, 6000, 8125 } drop
    }; }\n"""
    with built_testbed(1, workloads) as testbed:
        start_nftables(testbed)
        testbed.shell(testbed.topology.lbs[0].namespace, "nft -f -", faults)
        run = apply_load(Plan("nftables", workloads, seconds=1), testbed)
    for name, row in run["workloads"].items():
        counts = row["phases"][STEADY]
        assert counts["failed"] == counts["sent"] > 0, name
        assert row["foreign_by_s"].total() == (counts["sent"] if name in ("exchanges", "lasting") else 0), name


@needs_packages
@pytest.mark.timeout(300)
@pytest.mark.parametrize("product", ["pair", "three"])
def test_a_power_cut_soon_after_a_move_misdirects_no_answer(product: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("bench.sustained.measurement.AFTER_EVENT_S", 6)
    row = measure(Plan(product, {"dns-20": WORKLOADS["dns-20"]}, seconds=10, events=True))["workloads"]["dns-20"]
    last = row["phases"][POWER_CUT]
    assert last["causes"]["slow"], "answers must have been due"
    assert row["foreign_by_s"] == {}


AGENTS, TIMEOUT_S = 2_000, 5
JOINING_S = 180


def starve(pid: int, for_s: float) -> None:
    """Let a process run for a tenth of the time. Each stop is far too short to count as a suspension."""
    end_s = time.monotonic() + for_s
    while time.monotonic() < end_s:
        os.kill(pid, signal.SIGSTOP)
        time.sleep(0.045)
        os.kill(pid, signal.SIGCONT)
        time.sleep(0.005)


@pytest.mark.timeout(4 * JOINING_S)
def test_a_slow_restart_with_many_agents_takes_only_the_dead_one_out(tmp_path: Path) -> None:
    """This tests gale-lb itself. It is here because it needs the benchmarks' simulated agents."""
    options = LabOptions(load_balancers=1, nodes=1, checks_timeout=f"{TIMEOUT_S}s")
    with (
        large_lab(options, tmp_path, lab_prefix("gale-load")) as lab,
        SimulatedNodes(lab, lab.topology.lbs, AGENTS, TIMEOUT_S / 3) as agents,
    ):

        def logged(text: str) -> list[str]:
            return [line for line in lab.store.log("lb-0").read_text().splitlines() if text in line]

        agents.wait_routing(JOINING_S)
        lab.kill("lb-0")
        agents.silence(name_of(1))
        lab.start("lb-0")
        until(lambda: None if len(logged("event=forwarding ")) > 1 else "gale-lb to start again", JOINING_S)
        starve(pid_of(lab, "lb-0"), 3 * TIMEOUT_S)
        until(lambda: None if agents.not_routing() == 1 else f"all others to return: {agents.line}", JOINING_S, 0.2)
        until(lambda: None if logged("to=failed") else "the dead node to be taken out", JOINING_S, 0.2)
        (failure,) = logged("to=failed")
        assert f"node={name_of(1)} " in failure
