"""Measures the cost of consensus with three replicas: commits, leader failover and snapshots."""

import os
import shutil
import statistics
import time
from datetime import UTC, datetime
from pathlib import Path

from bench.replica_cluster import ADDRESSES, ReplicaCluster, replica_cluster
from gale.net.certificates import issue, make_ca, write
from gale.net.identities import Identity, Role

Figures = dict[str, float]

COMMITS = {True: 300, False: 2_000}  # The key is `quick`.
SECONDS = {True: 1, False: 2}
KILLS = {True: 2, False: 20}
NODES = 10_000
BLOCK = bytes(512)


def measure(disk: Path, quick: bool) -> dict[str, Figures]:
    with replica_cluster(disk / "replicas", certificates(disk / "tls")) as cluster:
        return {
            "disk": sync_ms(disk),
            **commits(cluster, COMMITS[quick], SECONDS[quick]),
            "next commit": spread(next_commits(cluster, KILLS[quick])),
            **large_state(cluster),
        }


def certificates(directory: Path) -> Path:
    """Create a CA, and a certificate and key for each replica."""
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    now = datetime.now(UTC)
    authority = make_ca(now)
    write(directory, "ca", authority)
    for address in ADDRESSES:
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
    """Measure the latency of commits on the leader, and the cluster's throughput."""
    leader = cluster.leader()
    taken_ms = cluster.running[leader].call("commit", count)["taken_ms"]
    for replica in cluster.running.values():
        replica.send("throughput", seconds)
    rates = [answer["commands"] / answer["seconds"] for answer in cluster.read_replies()]
    return {"commit on the leader": percentiles(taken_ms), "commands": {"per_s": sum(rates)}}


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
    """Measure the snapshot of a cluster with NODES healthy nodes, and a follower's restart until it has caught up."""
    joined = [cluster.running[address].call("fill", NODES)["routing"] for address in ADDRESSES]
    if joined[-1] != NODES:
        raise RuntimeError(f"only {joined[-1]} of {NODES} nodes are healthy")
    cluster.wait_converged()
    sizes = [cluster.running[address].call("snapshot")["bytes"] for address in ADDRESSES]
    leader = cluster.leader()
    follower = next(address for address in ADDRESSES if address != leader)
    cluster.kill(follower)
    began_s = time.monotonic()
    cluster.start(follower)
    cluster.wait_converged()
    took_s = time.monotonic() - began_s
    return {"snapshot": {"megabytes": max(sizes) / 1e6}, "start from the snapshot": {"seconds": took_s}}


def percentiles(values: list[float]) -> Figures:
    ordered = sorted(values)
    return {
        "p50_ms": statistics.median(ordered),
        "p99_ms": ordered[int(0.99 * (len(ordered) - 1))],
        "most_ms": ordered[-1],
    }


def spread(values: list[float]) -> Figures:
    return {"median_ms": statistics.median(values), "least_ms": min(values), "most_ms": max(values)}
