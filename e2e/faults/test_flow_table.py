"""Tests the l4 flow table under a SYN flood, with clients that use equal ports, and when source ports run out."""

import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from e2e.faults.results import Results
from gale_lab.clients.feed import python
from gale_lab.cluster import Lab
from gale_lab.options import server_arguments
from gale_lab.processes import run_command
from tests.support import clients, helpers
from tests.support.clients import FlowFeed, endpoint_of, keep_flows
from tests.support.ctl import Ctl
from tests.support.flows import Broken
from tests.support.labs import lenient_lab
from tests.support.reconfigure import reconfigure
from tests.support.timeouts import WAIT_S
from tests.support.waiting import until

pytestmark = pytest.mark.release


FLOOD = Path(__file__).with_name("flood.py")
OPTIONS = lenient_lab(load_balancers=1, nodes=1, ipv6=True)
"""No named lab fits: firewalls would track the floods' connections, and further servers cannot share a UDP port."""
SMALL_TABLE = 2048
ENTRIES_PER_FLOW = 4
ESTABLISHED = 1_000
LIVE_SHARE = 0.99
SHARED_PORTS = 400
PORTS = 64_512  # Each node has this many source ports, which are all but the well-known ones.
CONNECTIONS = 15_000  # One process opens this many. Machines allow at least 20,000 open files.
OPEN_WITHIN_S, OPEN_ALL_WITHIN_S = 15, 240
RECOVERED_WITHIN_S = 5


def verdicts(lab: Lab) -> dict[str, int]:
    """Return how many packets lb-0 has counted for each verdict so far."""
    (lb,) = Ctl.of(lab).json("counters --interval 0")["load_balancers"]
    return {name: count["packets"] for name, count in lb["verdicts"].items()}


def kernel_warnings(since_s: float) -> list[str]:
    """Return the kernel's warnings since a given monotonic time."""
    result = subprocess.run(["/usr/bin/dmesg", "--raw"], capture_output=True, text=True, timeout=WAIT_S, check=True)
    lines = [line.partition("[")[2].partition("] ") for line in result.stdout.splitlines()]
    messages = [
        text for stamp, _, text in lines if stamp.strip().replace(".", "", 1).isdigit() and float(stamp) >= since_s
    ]
    return [
        text for text in messages if any(word in text for word in ("WARNING", "BUG:", "Oops", "lockup", "Call Trace"))
    ]


def flood(lab: Lab, target: str, count: int, acks: float) -> int:
    """Send a SYN flood from the client, and return the SYNs per second that it reached."""
    words = [sys.executable, "-P", str(FLOOD), f"--at={target}", f"--count={count}", f"--acks={acks}"]
    result = lab.run("client", words, timeout_s=60 + count / 10_000)
    assert result.returncode == 0, result.stderr
    return int(result.stdout)


@pytest.fixture
def sources(lab: Lab) -> Iterator[list[str]]:
    """Give the client two more addresses, and yield all three."""
    own = str(lab.topology.client.public)
    more = [f"{own.rpartition('.')[0]}.{host}" for host in (201, 202)]
    for address in more:
        run_command(lab.command("client", ["ip", "address", "replace", f"{address}/24", "dev", "public"]))
    yield [own, *more]
    for address in more:
        run_command(lab.command("client", ["ip", "address", "delete", f"{address}/24", "dev", "public"]))


@pytest.mark.parametrize("version", [4, pytest.param(6, marks=pytest.mark.long_form)])
@pytest.mark.fresh_lab
@pytest.mark.discards
def test_a_syn_flood_does_not_evict_established_flows(lab: Lab, results: Results, long: bool, version: int) -> None:
    reconfigure(lab, flows=SMALL_TABLE)
    target, entries = endpoint_of(lab, "l4", version), SMALL_TABLE * ENTRIES_PER_FLOW
    memory = helpers.usage(lab, "lb-0").resident
    began_s = time.monotonic()
    # A handful of the flows may hash to a set of the table that has too few entries for them.
    with keep_flows(lab, target, ESTABLISHED) as kept:
        until(lambda: None if kept.last else "the first answers", OPEN_WITHIN_S)
        clients.wait_for_round(kept, time.monotonic())
        rate = flood(lab, target, (100 if long else 10) * entries, acks=0.5)
        clients.wait_for_round(kept, time.monotonic())
    assert kept.last is not None
    grown = helpers.usage(lab, "lb-0").resident - memory
    new = sum(clients.curl(lab, target, 50).values())
    warnings = kernel_warnings(began_s)
    results.check(
        "SYN flood",
        f"IPv{version}: {100 if long else 10} times the table's {entries} places, half with forged ACKs, {rate}/s",
        f"≥ {LIVE_SHARE:.0%} of {ESTABLISHED} established flows survive, new ones open, 0 kernel warnings",
        f"{kept.last.alive} survived, {new} of 50 new ones answered, {len(warnings)} kernel warnings,"
        f" gale-lb grew by {grown // 1024} KiB",
        kept.last.alive >= LIVE_SHARE * ESTABLISHED and not kept.last.crossed and new == 50 and not warnings,
    )


def test_clients_with_the_same_ports_are_never_mixed_up(lab: Lab, results: Results, sources: list[str]) -> None:
    """All flows go to one node, where they differ only in the source port that gale assigns."""
    before_s = time.monotonic()
    with keep_flows(
        lab, endpoint_of(lab, "l4", 4), len(sources) * SHARED_PORTS, client="client", sources=sources, first_port=20_000
    ) as kept:
        until(lambda: None if kept.last else "the first answers", OPEN_WITHIN_S)
        clients.wait_for_round(kept, time.monotonic())
    assert kept.last is not None
    results.check(
        "the same source ports",
        f"{len(sources)} clients with {SHARED_PORTS} ports, the same ones, to one node",
        "all open, 0 answers to the wrong client",
        f"{kept.last.alive} open, {kept.last.crossed} answers to the wrong client,"
        f" after {kept.last.ended_s - before_s:.1f} s",
        kept.last.alive == len(sources) * SHARED_PORTS and not kept.last.crossed,
    )


@contextmanager
def more_servers(lab: Lab, count: int) -> Iterator[None]:
    """Start further servers on the node. They share the ports of its first server."""
    command = lab.command(
        "node-0", python("gale_lab.clients.server", "--name", "node-0", *server_arguments(lab.options))
    )
    port = lab.options.service("l4").target_port

    def missing() -> str | None:
        listening = lab.run("node-0", ["ss", "-4Hltn", f"sport = :{port}"]).stdout.splitlines()
        return None if len(listening) > count else f"{count + 1} servers: {listening}"

    with ExitStack() as stack:
        for _ in range(count):
            stack.callback(stack.enter_context(subprocess.Popen(command)).terminate)
        until(missing, OPEN_WITHIN_S)
        yield


@pytest.mark.long_form
@pytest.mark.discards
def test_source_ports_run_out_and_are_reused(lab: Lab, results: Results, sources: list[str]) -> None:
    target = endpoint_of(lab, "l4", 4)
    groups = -(-(PORTS + 3_000) // CONNECTIONS)
    group_size = (PORTS + 3_000) // groups
    with more_servers(lab, groups - 1), ExitStack() as stack:
        kept = [
            stack.enter_context(
                keep_flows(lab, target, group_size, client="client", sources=sources, interval_s=5.0, seed=str(group))
            )
            for group in range(groups)
        ]
        until(lambda: None if all(group.last for group in kept) else "an attempt at each", OPEN_ALL_WITHIN_S)
        opened = sum(group.rounds[0].opened for group in kept)
        refused = verdicts(lab).get("no_port", 0)
        for group in kept:
            clients.wait_for_round(group, time.monotonic(), within_s=60)
    crossed = sum(group.last.crossed for group in kept if group.last)
    broken = [broken for group in kept for broken in broken_after_opening(group)]
    began_s = time.monotonic()
    with keep_flows(lab, target, 5_000, client="client", sources=sources) as again:
        until(lambda: None if again.last else "the flows after", OPEN_ALL_WITHIN_S)
    recovered_s = time.monotonic() - began_s
    alive, refusals = again.rounds[0].alive, Counter(broken.kind for broken in again.broken)
    results.check(
        "ports run out",
        f"{groups * group_size} connections to one node, then 5000 more once these are closed",
        f"no answer to the wrong client, none broken, refusals are counted, recovery ≤ {RECOVERED_WITHIN_S} s",
        f"{opened} opened, {refused} SYNs refused (`no_port`), {crossed} answers to the wrong client,"
        f" {len(broken)} broken;"
        f" then {alive} of 5000 after {recovered_s:.1f} s {dict(refusals) or ''}",
        not crossed
        and not broken
        and opened > 0.9 * PORTS
        and refused > 0
        and alive == 5_000
        and recovered_s <= RECOVERED_WITHIN_S,
    )


def broken_after_opening(kept: FlowFeed) -> list[Broken]:
    """Return the flows that broke after they had been opened successfully."""
    return [broken for broken in kept.broken if broken.node]
