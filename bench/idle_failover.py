"""Compares what many idle connections cost around a failover. Run `python -m bench.idle_failover OLD NEW` as root.

Each revision runs the recommended cluster. Their holders lose power one after the other, and the CPU time of each
remaining gale-lb is then added up for as long as the new holder probes flows. On veths, that time includes the work of
the clients' and servers' kernels for those probes. At the end, every connection has to answer a request.
"""

import itertools
import math
import multiprocessing
import resource
import socket
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from multiprocessing.connection import Connection

import click

from bench.clusters import RECOMMENDED, GaleCluster, stopped_lab
from bench.idle import activity, wait_for_reply
from bench.idle_growth import spread
from bench.large_lab import pid_of
from gale.dataplane.flows.inherited import CLOSED_WITHIN_S, PAUSE_MAX_S, SETTLED_S
from gale_lab.cluster import Lab
from gale_lab.faults import Faults
from tests.packet.network import namespace
from tests.support.floating import holder

PER_PROCESS = 12_500  # Each client and each server has about this many connections, because open files may be limited.
AT_ONCE = 100
STEADY_S, TURN_S, FAILOVER_S = 20, 20, round(CLOSED_WITHIN_S + 1.5 * PAUSE_MAX_S)


def keep_connections(lab: Lab, source: str, count: int, parent: Connection) -> None:
    """Open connections. Send a request on each of them at once, and again whenever the parent asks for it."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (count + 1_000,) * 2)
    address, _, port = lab.topology.endpoints[0].partition(":")
    with namespace(lab.topology.client.namespace):
        kept = [socket.create_connection((address, int(port)), 15, (source, 1_024 + n)) for n in range(count)]
    while True:
        for first in range(0, count, AT_ONCE):
            for connection in kept[first : first + AT_ONCE]:
                connection.sendall(b"GET /idle HTTP/1.1\r\nHost: lab\r\n\r\n")
            for connection in kept[first : first + AT_ONCE]:
                assert connection.recv(1_000).endswith(b"idle\n")
        parent.send(None)
        parent.recv()


@contextmanager
def idle_connections(lab: Lab, count: int) -> Iterator[None]:
    """Keep connections idle during the block. Raise EOFError if one of them does not work before or after it."""
    pipes = []
    with ExitStack() as stack:
        for number, first in enumerate(range(0, count, PER_PROCESS)):
            source = f"10.77.1.{201 + number}"
            lab.run("client", ["ip", "address", "add", source, "dev", "public"]).check_returncode()
            ours, theirs = multiprocessing.Pipe()
            arguments = lab, source, min(PER_PROCESS, count - first), theirs
            client = multiprocessing.get_context("fork").Process(target=keep_connections, args=arguments)
            client.start()
            stack.callback(client.kill)
            theirs.close()
            ours.recv()
            pipes.append(ours)
        yield
        for pipe in pipes:
            pipe.send(None)
            pipe.recv()


def measure_round(revisions: Sequence[str], count: int, prefix: str) -> dict[str, dict[str, float]]:
    """Return the figures of each revision."""
    options = replace(RECOMMENDED, nodes=max(3, math.ceil(count / PER_PROCESS)))
    with ExitStack() as stack:
        clusters, holders = [], []
        for number, revision in enumerate(revisions):
            clusters.append(cluster := GaleCluster(stack.enter_context(stopped_lab(f"{prefix}{number}", options))))
            stack.enter_context(cluster.previous_release(revision))
            holders.append(cluster.start_all())
            wait_for_reply(cluster.lab, cluster.lab.topology.endpoints[0])
            time.sleep(3 * SETTLED_S)  # Until then, even the first holder would probe the connections later.
            stack.enter_context(idle_connections(cluster.lab, count))
        pids = [{name: pid_of(cluster.lab, name) for name in cluster.names} for cluster in clusters]
        failures_s = [STEADY_S + TURN_S * number for number in range(len(revisions))]
        samples: list[list[Mapping[str, float]]] = [[] for _ in revisions]  # There is one for each second.
        began_s = time.monotonic() + 5  # By then the standbys have all flows.
        for second, number in itertools.product(range(failures_s[-1] + FAILOVER_S + STEADY_S + 1), range(len(pids))):
            time.sleep(max(0.0, began_s + second - time.monotonic()))
            samples[number].append({name: activity(pid).cpu_s for name, pid in pids[number].items()})
            if second == failures_s[number]:
                del pids[number][holders[number]]
                Faults(clusters[number].lab).power_off(holders[number])
        return {
            revision: figures(samples[number], failures_s[number], holders[number], holder(clusters[number].lab))
            for number, revision in enumerate(revisions)
        }


def figures(samples: Sequence[Mapping[str, float]], failure_s: int, old: str, new: str) -> dict[str, float]:
    """Work out the figures from each second's CPU clocks. `old` and `new` are the two holders."""
    (standby,) = samples[0].keys() - {old, new}
    end_s = failure_s + FAILOVER_S

    def steady(name: str, until_s: int) -> float:
        return 100 * (samples[until_s][name] - samples[until_s - STEADY_S][name]) / STEADY_S

    return {
        "the holder before, % of a core": steady(old, failure_s),
        "a standby before, % of a core": steady(standby, failure_s),
        f"the new holder in {FAILOVER_S} seconds, s": samples[end_s][new] - samples[failure_s][new],
        f"the standby in {FAILOVER_S} seconds, s": samples[end_s][standby] - samples[failure_s][standby],
        "the new holder afterwards, % of a core": steady(new, end_s + STEADY_S),
        "the standby afterwards, % of a core": steady(standby, end_s + STEADY_S),
    }


@click.command(help=__doc__)
@click.option("--rounds", type=click.IntRange(min=1), default=3, show_default=True)
@click.option("--connections", type=click.IntRange(1, 250_000), default=100_000, show_default=True)
@click.option("--prefix", default="gale-many", show_default=True, help="The names of the labs begin with this.")
@click.argument("revisions", nargs=-1, required=True)
def main(rounds: int, connections: int, prefix: str, revisions: tuple[str, ...]) -> None:
    results = [measure_round(revisions[:: (-1) ** number], connections, prefix) for number in range(rounds)]
    old = revisions[0]
    for figure in results[0][old]:
        click.echo(f"{figure}, median and range:")
        for revision in revisions:
            values = [rows[revision][figure] for rows in results]
            ratios = [rows[revision][figure] / rows[old][figure] for rows in results]
            click.echo(f"  {revision}: {spread(values)}" + (f", ratio {spread(ratios)}" if revision != old else ""))


if __name__ == "__main__":
    main()
