"""The few figures that README.md quotes, each with its condition."""

from collections.abc import Mapping
from typing import Any

from bench.connections import FLOODS, RATE, sent_label, served_label
from bench.failover import FOLLOWER_DIES, LEADER_DIES, WAIT
from bench.tables import TRIAL, grid, short
from bench.traffic import LIMIT_CASE

CONTESTANTS = ("gale l4", "HAProxy", "nftables")
TRAFFIC = {
    ("requests, kept", "requests"): "requests/s between wrk and nginx, which share one core",
    (LIMIT_CASE, "requests"): "requests/s between minimal clients and servers, on open connections",
    (LIMIT_CASE, "forwarder's CPU"): "the load balancer's CPU time for each of these, µs",
}
"""Case and metric -> the words of README.md."""


def headline(results: Mapping[str, Any]) -> str:
    medians = {(it["contestant"], it["case"], it["metric"]): it["median"] for it in results["traffic"]["results"]}
    rows = {label: {who: medians[who, *key] for who in CONTESTANTS} for key, label in TRAFFIC.items()}
    if "connections" in results:
        found = results["connections"]["results"]
        rows["new connections/s between minimal clients and servers"] = found[RATE]
        sent = [round(found[sent_label(max(FLOODS))][who], -3) for who in CONTESTANTS]
        rates = " to ".join(map(short, sorted({min(sent), max(sent)})))
        rows[f"clients served at the first try amid {rates} forged SYNs/s, %"] = found[served_label(max(FLOODS))]
    text = grid(
        ["on one core, with three servers and virtual wires", *CONTESTANTS],
        ([label, *(short(row[who]) for who in CONTESTANTS)] for label, row in rows.items()),
    )
    if "failover" in results:
        follower, leader = (results["failover"]["results"][event][WAIT] for event in (FOLLOWER_DIES, LEADER_DIES))
        text += f"\nWhen the holder of a floating address died, connections waited up to {follower:g} s,"
        text += f" or {leader:g} s if it was the leader too.\n"
    parts = results.keys() & {"traffic", "connections", "failover"}
    return text + f"\n{TRIAL}\n" * any(results[part]["about"].get("trial") for part in parts)
