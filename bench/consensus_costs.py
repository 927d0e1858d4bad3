"""Measures the cost of consensus with three replicas: commits, leader failover, snapshots and replay."""

import os
import shutil
import statistics
import time
from datetime import UTC, datetime
from pathlib import Path

from bench.replica_cluster import ReplicaCluster, addresses, replica_cluster
from gale.net.certificates import issue, make_ca, write
from gale.net.identities import Identity, Role

Figures = dict[str, float]

COMMITS = {True: 300, False: 2_000}  # The key is `quick`.
SECONDS = {True: 1, False: 2}
KILLS = {True: 2, False: 20}
NODES = 10_000
OBSERVATIONS = 128  # A full report has this many.
REPLAYED = 1_000
BLOCK = bytes(512)


def measure(disk: Path, tls: bool, quick: bool) -> dict[str, Figures]:
    with replica_cluster(disk / "replicas", certificates(disk / "tls") if tls else None) as cluster:
        return {
            "disk": sync_ms(disk),
            **commits(cluster, COMMITS[quick], SECONDS[quick]),
            "next commit": spread(next_commits(cluster, KILLS[quick])),
            **large_state(cluster),
        }


def certificates(directory: Path, replicas: int = 3) -> Path:
    """Create a CA, and a certificate and key for each replica."""
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    now = datetime.now(UTC)
    authority = make_ca(now)
    write(directory, "ca", authority)
    for address in addresses(replicas):
        ip = address.rpartition(":")[0]
        write(directory, ip, issue(authority, Identity(Role.LOAD_BALANCER, ip), now))
    return directory


def sync_ms(directory: Path, rounds: int = 200) -> Figures:
    """Measure one fdatasync of 512 bytes on this disk. No commit can be faster than that."""
    file = directory / "sync"
    descriptor = os.open(file, os.O_RDWR | os.O_CREAT, 0o600)
    taken = []
    for _ in range(rounds):
        began_s = time.perf_counter()
        os.write(descriptor, BLOCK)
        os.fdatasync(descriptor)
        taken.append(1000 * (time.perf_counter() - began_s))
    os.close(descriptor)
    file.unlink()
    return percentiles(taken)


def commits(cluster: ReplicaCluster, count: int, seconds: int) -> dict[str, Figures]:
    """Measure the latency of commits on the leader and on a follower, and the cluster's throughput."""
    leader = cluster.leader()
    follower = next(address for address in cluster.addresses if address != leader)
    figures = {}
    for where, address in (("leader", leader), ("follower", follower)):
        figures[f"commit on the {where}"] = percentiles(cluster.running[address].call("commit", count)["taken_ms"])
    for replica in cluster.running.values():
        replica.send("throughput", seconds)
    rates = [answer["commands"] / answer["seconds"] for answer in cluster.read_replies()]
    alone = cluster.running[leader].call("throughput", seconds)
    reports = cluster.running[leader].call("flood", seconds, OBSERVATIONS)
    figures["commands"] = {
        "per_s": sum(rates),
        "leader_alone_per_s": alone["commands"] / alone["seconds"],
        "observations_per_s": OBSERVATIONS * reports["commands"] / reports["seconds"],
    }
    return figures


def next_commits(cluster: ReplicaCluster, kills: int) -> list[float]:
    """Kill the leader repeatedly, and return the milliseconds until another replica commits a command.

    The command is proposed right after the kill, and waits for the election.
    """
    taken_ms = []
    for _ in range(kills):
        leader = cluster.leader()
        killed_s = cluster.kill(leader)
        for replica in cluster.running.values():
            replica.send("next")
        committed_s = min(float(answer["committed_s"]) for answer in cluster.read_replies())
        taken_ms.append(1000 * (committed_s - killed_s))
        cluster.start(leader)
    return taken_ms


def large_state(cluster: ReplicaCluster) -> dict[str, Figures]:
    """Measure a cluster with NODES healthy nodes: writing a snapshot, and three ways of restarting a replica.

    The replica starts from its snapshot, then with entries to replay after it, and then with an empty disk. Each
    `worst_turn_ms` is the longest stall of any replica's event loop meanwhile.
    """
    cluster.longest_ms()
    joined = [cluster.running[address].call("fill", NODES)["routing"] for address in cluster.addresses]
    if joined[-1] != NODES:
        raise RuntimeError(f"only {joined[-1]} of {NODES} nodes are healthy")
    figures = {"joining": {"worst_turn_ms": cluster.converge_ms()}}
    written = [cluster.running[address].call("snapshot") for address in cluster.addresses]
    figures["snapshot"] = {
        "seconds": max(float(snapshot["seconds"]) for snapshot in written),
        "megabytes": max(int(snapshot["bytes"]) for snapshot in written) / 1e6,
        "worst_turn_ms": cluster.longest_ms(),
    }
    leader = cluster.leader()
    follower = next(address for address in cluster.addresses if address != leader)
    figures["start from the snapshot"] = restart(cluster, follower)
    cluster.running[leader].call("commit", REPLAYED)
    figures[f"start, replaying {REPLAYED:,} entries"] = restart(cluster, follower)
    figures["start empty, filled by the others"] = restart(cluster, follower, wiped=True)
    return figures


def restart(cluster: ReplicaCluster, address: str, wiped: bool = False) -> Figures:
    """Kill and restart a replica, and measure the time until it has caught up.

    That time consists of the interpreter and imports (`program_s`), the replica's own start, during which it serves
    nobody (`own_start_ms`), and the catching up in its event loop.
    """
    cluster.kill(address)
    if wiped:
        shutil.rmtree(cluster.directory(address))
    cluster.longest_ms()
    began_s = time.monotonic()
    started = cluster.start(address)
    up_s = time.monotonic()
    worst_ms = cluster.converge_ms()
    return {
        "seconds": time.monotonic() - began_s,
        "program_s": up_s - began_s - started.started_s,
        "own_start_ms": 1000 * started.started_s,
        "worst_turn_ms": worst_ms,
    }


def percentiles(values: list[float]) -> Figures:
    ordered = sorted(values)
    return {
        "p50_ms": statistics.median(ordered),
        "p99_ms": ordered[int(0.99 * (len(ordered) - 1))],
        "most_ms": ordered[-1],
    }


def spread(values: list[float]) -> Figures:
    return {"median_ms": statistics.median(values), "least_ms": min(values), "most_ms": max(values)}
