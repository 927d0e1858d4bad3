"""Builds the table of figures in README.md, with the conditions under which each was measured."""

from collections.abc import Mapping
from typing import Any

from bench.connections import FLOODS, RATE, sent_label, served_label
from bench.tables import TRIAL, grid, short
from bench.traffic import LIMIT_CASE

CONTESTANTS = ("gale l4", "HAProxy", "nftables")
TRAFFIC = {
    ("requests, kept", "requests"): "requests/s between wrk and nginx, on open connections",
    ("requests, one per request", "requests"): "new connections/s between wrk and nginx",
    ("bulk from the node, 1 stream", "throughput"): "download over one TCP connection, Gbit/s",
    (LIMIT_CASE, "requests"): "requests/s between minimal clients and servers, on open connections",
    (LIMIT_CASE, "forwarder's CPU"): "the load balancer's CPU time for each of those requests, µs",
}
"""TRAFFIC maps a case and a metric to the label of its row in README.md."""


def headline(results: Mapping[str, Any]) -> str:
    """Return the table, followed by the version of gale that was measured."""
    medians = {
        (record["contestant"], record["case"], record["metric"]): record["median"]
        for record in results["traffic"]["results"]
    }
    rows = {
        label: {contestant: medians[contestant, *key] for contestant in CONTESTANTS} for key, label in TRAFFIC.items()
    }
    if "connections" in results:
        connections = results["connections"]["results"]
        rows["new connections/s between minimal clients and servers"] = connections[RATE]
        sent = [connections[sent_label(max(FLOODS))][contestant] for contestant in CONTESTANTS]
        rates = " to ".join(dict.fromkeys(map(short, (min(sent), max(sent)))))
        rows[f"clients served at the first try during a flood of {rates} forged SYNs/s, %"] = connections[
            served_label(max(FLOODS))
        ]
    text = grid(
        ["on one core, with three servers and virtual links", *CONTESTANTS],
        ([label, *(short(row[contestant], label) for contestant in CONTESTANTS)] for label, row in rows.items()),
    )
    abouts = [results[part]["about"] for part in ("traffic", "connections") if part in results]
    versions = " and ".join(sorted({about["version"] for about in abouts}))
    text += f"\nThese figures were measured on version {versions}.\n"
    if any(about.get("trial") for about in abouts):
        text += f"\n{TRIAL}\n"
    return text
