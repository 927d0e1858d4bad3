"""Runs measurements of bench/ in their shortest form, and checks that their figures are plausible."""

import os
import signal
import time
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from bench import cpu, failover, load_generators, packages
from bench.clusters import HAProxyCluster, stopped_lab
from bench.forwarder_lab import FORWARDER_CORE, LOAD_CORE, forwarder_lab
from bench.large_lab import SimulatedNodes, large_lab, pid_of
from bench.node_simulator import name_of
from bench.records import Records
from bench.sustained.measurement import Plan, apply_load, measure
from bench.sustained.outcomes import POWER_CUT, STEADY
from bench.sustained.rivals import start_nftables
from bench.sustained.testbed import built_testbed
from bench.sustained.workloads import WORKLOADS
from gale_lab.options import LabOptions
from tests.support.labs import lab_prefix
from tests.support.waiting import until

pytestmark = pytest.mark.release
needs_packages = pytest.mark.skipif(
    bool(packages.missing()), reason=f"no {', '.join(packages.missing())}: bench.cpu installs it"
)
needs_two_cores = pytest.mark.skipif(
    not {LOAD_CORE, FORWARDER_CORE} <= os.sched_getaffinity(0), reason="the forwarder needs a core of its own"
)
KEPT = "requests, kept"


@needs_packages
@needs_two_cores
def test_gale_and_haproxy_are_measured_in_turn_on_one_testbed() -> None:
    records = Records()
    with forwarder_lab(lab_prefix("gale-bench"), cpu.OPTIONS) as testbed:
        for product, kind in cpu.CLUSTERS.items():
            cpu.take_turn(testbed, product, kind(testbed.lab), records, seconds=2)
    kept = [record for record in records.all() if record["case"] == KEPT]
    for product in cpu.CLUSTERS:
        measured = {record["metric"]: record["median"] for record in kept if record["contestant"] == product}
        assert measured["requests"] > 0, product
        assert 0 < measured["p50"] <= measured["p99"] <= measured["p99.9"], product
        cores = measured[load_generators.CPU] * 1e-6 * measured["requests"]
        assert 0 < cores < 1.3, f"{product}: more than the forwarder's core"


@needs_packages
@needs_two_cores
def test_haproxy_keeps_its_connections_in_a_reload_but_not_in_a_crash() -> None:
    """The comparison must be fair to HAProxy, and must notice connections that are lost."""
    with stopped_lab(lab_prefix("gale-bench")) as lab:
        cluster = HAProxyCluster(lab)
        active = cluster.start_all()
        reloaded, crashed = (
            failover.watch(lab, 10, partial(event, active)) for event in (cluster.restart, cluster.crash)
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
