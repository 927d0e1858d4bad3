"""The few figures that README.md quotes, each with its condition."""

from collections.abc import Mapping
from typing import Any

from bench.connections import FLOODS, RATE, sent_label, served_label
from bench.tables import TRIAL, grid, short
from bench.traffic import LIMIT_CASE

CONTESTANTS = ("gale l4", "HAProxy", "nftables")
TRAFFIC = {
    ("requests, kept", "requests"): "requests/s between wrk and nginx, on open connections",
    ("requests, one per request", "requests"): "new connections/s between wrk and nginx",
    (LIMIT_CASE, "requests"): "requests/s between minimal clients and servers, on open connections",
    (LIMIT_CASE, "forwarder's CPU"): "the load balancer's CPU time for each of those requests, µs",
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
        rows[f"clients served at the first try during a flood of {rates} forged SYNs/s, %"] = found[
            served_label(max(FLOODS))
        ]
    text = grid(
        ["on one core, with three servers and virtual links", *CONTESTANTS],
        ([label, *(short(row[who]) for who in CONTESTANTS)] for label, row in rows.items()),
    )
    abouts = [results[part]["about"] for part in ("traffic", "connections") if part in results]
    versions = " and ".join(sorted({about["version"] for about in abouts}))
    text += f"\nThese figures were measured on version {versions}.\n"
    if any(about.get("trial") for about in abouts):
        text += f"\n{TRIAL}\n"
    return text
