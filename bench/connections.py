"""Compares gale with HAProxy and nftables: new connections per second, and clients served during a SYN flood."""

import json
import statistics
import time
from collections import defaultdict
from collections.abc import Iterator
from functools import partial
from ipaddress import ip_network
from pathlib import Path

import click

from bench import packages
from bench.about import about
from bench.contestants import CONTESTANTS, Target, detach_gale, versions
from bench.flood import Flood
from bench.forwarder_lab import FORWARDER, ForwarderLab, forwarder_lab
from bench.load_generators import cpu_sample
from bench.minimal_endpoints import (
    minimal_clients,
    minimal_servers,
    open_connections,
    segments_received,
    supports_minimal_endpoints,
)
from gale.errors import GaleError
from gale.lab import netns

NAMES = ("gale", "HAProxy", "nftables", "none")
ROUNDS, SECONDS = 3, 1
CLIENTS = ip_network("10.128.0.0/9")
"""The simulated clients use these addresses behind the lab's client, like those of e2e/faults/flood.py."""
FLOODS = (40_000, 100_000)
FLOOD_S = {True: 2, False: 10}  # The key is `quick`.
RATE, CPU = "new connections/s", "CPU for each, µs"
TUNING = (
    "net.ipv4.tcp_syncookies=1",
    # The minimal servers send no TCP timestamps, and without them a proxy cannot reuse a port in TIME-WAIT.
    "net.ipv4.tcp_max_tw_buckets=0",
    "net.netfilter.nf_conntrack_tcp_timeout_time_wait=1",
)


def served_label(rate: int) -> str:
    return f"flood of {rate:,} SYNs/s: clients served at the first try, %"


def sent_label(rate: int) -> str:
    return f"flood of {rate:,} SYNs/s: SYNs/s really sent"


def prepare(testbed: ForwarderLab) -> None:
    testbed.run(FORWARDER, ["ip", "route", "add", str(CLIENTS), "via", str(testbed.client.public)])
    for setting in TUNING:
        testbed.sysctl(setting)


def new_connections(testbed: ForwarderLab, target: Target, turn: int, request: bytes = b"") -> dict[str, float]:
    """Measure connections that each have a handshake, a request, a response and an orderly close.

    `turn` selects the clients' addresses, so that different turns do not share any.
    """
    with minimal_servers(testbed), minimal_clients(testbed, target, closes=True, request=request) as client:
        open_connections(testbed, target, client, str(CLIENTS[1 + (turn << 16)]))
        answered_before = segments_received(client)
        before = cpu_sample()
        time.sleep(SECONDS)
        answered = segments_received(client) - answered_before
        after = cpu_sample()
    if not answered:
        raise click.ClickException(f"{target.contestant}: new connections have stopped, so there is no figure")
    return {RATE: answered / (after.at_s - before.at_s), CPU: 1e6 * after.busy_s(before) / answered}


def flooded(testbed: ForwarderLab, target: Target, rate: int, seconds: int) -> dict[str, float]:
    """Measure the share of real clients that are served during a flood of `rate` SYNs per second."""
    # Like interrupts, the links must preempt the sender, because their queues hold only 256 frames.
    testbed.tune_links(nice=-20)
    with minimal_servers(testbed):
        share, sent = netns.inside(testbed.client.namespace, partial(Flood(target.web[0], rate).run, seconds))
    return {served_label(rate): 100 * share, sent_label(rate): sent}


def measure(testbed: ForwarderLab, quick: bool) -> Iterator[tuple[str, dict[str, float]]]:
    """Measure all contestants in turn. The floods come last, because they leave the tables full."""
    rounds = 1 if quick else ROUNDS
    for turn, name in enumerate(NAMES * (rounds + 1)):
        with CONTESTANTS[name](testbed) as contestants:
            testbed.tune_links()
            (target,) = (candidate for candidate in contestants if supports_minimal_endpoints(candidate.contestant))
            if turn < rounds * len(NAMES):
                yield target.contestant, new_connections(testbed, target, turn)
            else:
                for rate in FLOODS:
                    yield target.contestant, flooded(testbed, target, rate, FLOOD_S[quick])


@click.command(help=__doc__)
@click.option("--quick", is_flag=True, help="Run one round, with floods too short to fill a table.")
@click.option("--json", "file", type=click.Path(path_type=Path), help="Also write the figures to this file.")
def main(quick: bool, file: Path | None) -> None:
    runs: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    try:
        packages.install()
        with forwarder_lab("gale-connections") as testbed:
            detach_gale(testbed)
            prepare(testbed)
            for contestant, figures in measure(testbed, quick):
                for label, value in figures.items():
                    runs[label][contestant].append(round(value, 2))
                    print(f"{contestant}: {label}: {value:,.1f}", flush=True)
    except GaleError as error:
        raise click.ClickException(str(error)) from error
    if file:
        results = {
            label: {who: statistics.median(values) for who, values in row.items()} for label, row in runs.items()
        }
        metadata = about("python -m bench.connections", versions())
        file.write_text(json.dumps({"about": metadata, "results": results, "runs": runs}, indent=1) + "\n")


if __name__ == "__main__":
    main()
