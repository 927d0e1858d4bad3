"""Tests that addresses and routes return when the kernel reports their removal, and that other events are ignored."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from pathlib import Path

import pytest

from gale.core.config.shared_config import FloatingAddress
from gale.dataplane.floating.public_routes import PublicRoutes
from gale.dataplane.host.leak_guard import leak_guard
from gale.lb.loop.host_repair import Repair, keep_host_repaired
from gale.linux.host import removals
from gale.linux.host.plan import MemoryUndoLog
from gale.linux.host.reconcile import HostState, reconcile
from gale.linux.host.routing import LoopbackAddress
from gale.node.prepare import preparer
from gale.node.prepare.requirements import LoadBalancerConfig, OfferedService
from gale.node.prepare.undo_log import UndoFile
from gale.runtime.conditions import ConditionTracker
from tests.packet.live import SETTINGS4, started
from tests.packet.network import NODE, PRIVATE, Network, run
from tests.support.timeouts import eventually

pytestmark = pytest.mark.thorough("each test builds a network")

VIP, VIP6 = "203.0.113.200", "2001:db8:f::200"
REMOVALS = {
    f"address del {VIP}/32 dev lo": f"lo: floating address {VIP} was not there",
    f"address del {VIP6}/128 dev lo": f"lo: floating address {VIP6} was not there",
    f"route del local {VIP} table local": f"lo: floating address {VIP} had no local route",
    f"route del local {VIP6} table local": f"lo: floating address {VIP6} had no local route",
}


@pytest.fixture(autouse=True)
def short_pauses(net: Network, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every test runs in the namespace of the load balancer."""
    monkeypatch.setattr(removals, "GATHER_S", 0)
    monkeypatch.setattr(removals, "PAUSE_S", 0.01)


def ip(command: str) -> str:
    return run("ip", *command.split())


def routes() -> set[str]:
    lines = (ip("route show table all type local") + ip("route show table all type unreachable")).splitlines()
    return {line for line in lines if "fe80" not in line}


async def until(condition: Callable[[], object]) -> None:
    """Wait for a condition, and then for the check that follows a repair, which could hide a missed event."""
    await eventually(condition)
    for _ in range(8):
        await asyncio.sleep(0.005)


@asynccontextmanager
async def repairing(*repairs: Repair) -> AsyncIterator[tuple[list[str], ConditionTracker]]:
    lines, conditions = list[str](), ConditionTracker()
    async with asyncio.TaskGroup() as group:
        task = group.create_task(keep_host_repaired(repairs, lines.extend, conditions))
        await asyncio.sleep(0)
        yield lines, conditions
        task.cancel()


async def test_a_load_balancer_restores_and_reports_each_kind(net: Network) -> None:
    for command in ("tuntap add tun0 mode tun", "link set tun0 up", "route add 10.9.0.0/24 dev tun0"):
        ip(command)
    ip("route add fd09::/64 dev tun0")
    cases = REMOVALS | {
        "route flush type unreachable": "the unreachable route for 10.9.0.0/24 was missing",
        "-6 route flush type unreachable": "the unreachable route for fd09::/64 was missing",
        f"route change local {PRIVATE} dev private table local proto kernel src {PRIVATE}": (
            f"the local route for {PRIVATE} had lost its MTU"
        ),
    }
    settings = replace(SETTINGS4, floating=(FloatingAddress((VIP, VIP6), ("10.0.0.200",)),))
    with closing(started(net, settings)) as dataplane, leak_guard("public", "tun0") as restore_guards:
        async with repairing(restore_guards, dataplane.repair_routing) as (lines, conditions):
            await until(lambda: VIP6 in str(routes()))
            before = routes()
            for command in cases:
                ip(command)
                await until(lambda: routes() == before)
            assert lines == list(cases.values())

            run("sh", "-c", "echo 1 >/proc/sys/net/ipv6/conf/lo/disable_ipv6")
            ip(f"address del {VIP}/32 dev lo")
            await until(lambda: VIP in str(routes()) and any("IPv6 is off on lo" in found.text for found in conditions))
            run("sh", "-c", "echo 0 >/proc/sys/net/ipv6/conf/lo/disable_ipv6")
            await until(lambda: routes() == before and not any(conditions))


async def test_a_node_restores_its_addresses(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(preparer, "CHECK_S", 3600)
    monkeypatch.setattr(preparer, "SETTLE_S", 0)
    loop = preparer.PreparationLoop(preparer.Preparer(UndoFile(tmp_path), 1))
    async with asyncio.TaskGroup() as group:
        task = group.create_task(loop.keep())
        await loop.set_config("a", LoadBalancerConfig((OfferedService("web", (VIP, VIP6), "l2"),), (NODE,)))
        assert loop.reason("a") == ""
        await until(lambda: VIP6 in str(routes()))
        before = routes()
        for command in REMOVALS:
            ip(command)
            await until(lambda: routes() == before)
        task.cancel()
    await loop.undo()


async def test_routing_daemons_containers_and_renewals_cause_no_check() -> None:
    with closing(PublicRoutes((VIP, VIP6))) as announced:
        for address in (VIP, VIP6):
            ip(f"address add {address} dev lo")
        await until(lambda: VIP6 in str(routes()))
        async with repairing(lambda: ["check"]) as (checks, _):
            for verb in ("add", "del"):
                for route in (f"10.7.0.0/24 via {NODE}", "unreachable 10.8.0.0/24", "fd07::/64 dev private"):
                    ip(f"route {verb} {route} proto bird")
                ip(f"address {verb} fe80::7/64 dev private nodad")
            announced.announce((VIP, VIP6), ())
            await until(lambda: checks)
            assert len(checks) == 1


async def test_a_program_that_fights_back_cannot_hurry_the_repairs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(removals, "PAUSE_S", 0.1)

    def repair() -> list[str]:
        LoopbackAddress(VIP).apply()
        LoopbackAddress(VIP).revert()
        return ["repair"]

    begin_s = time.monotonic()
    async with repairing(repair) as (lines, _):
        await until(lambda: len(lines) > 1)
    assert len(lines) <= 2 + (time.monotonic() - begin_s) / 0.1


def test_a_local_route_that_a_rule_hides_or_that_is_an_operators_is_left_alone() -> None:
    undo_log, required = MemoryUndoLog(), [LoopbackAddress(VIP), LoopbackAddress("203.0.113.7")]
    ip("address add 203.0.113.7 dev lo")
    ip("route del local 203.0.113.7 table local")
    assert reconcile(required, HostState(undo_log)) == required[:1]
    ip("rule del priority 0")
    assert reconcile(required, HostState(undo_log)) == []
