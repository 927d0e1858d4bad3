"""The few figures that README.md quotes, as a table."""

from collections.abc import Mapping
from typing import Any

from bench.packet import MODES
from bench.tables import grid, short

AT_THE_LIMIT = "requests, as many as the forwarder can"
RATIOS = {
    (AT_THE_LIMIT, "requests"): "requests per second in l4, where the load balancer is the limit",
    (AT_THE_LIMIT, "forwarder's CPU"): "CPU time per request there",
    ("requests, kept", "requests"): "requests per second in l4, where web servers are the limit",
}
"""Case and metric -> the words of README.md."""
PEERS = ("HAProxy", "nftables")


def headline(results: Mapping[str, Any]) -> str:
    """Traffic in mode l4 beside the peers, what a packet costs, and what the loss of the leader does."""
    medians = {(it["contestant"], it["case"], it["metric"]): it["median"] for it in results["traffic"]["results"]}
    rows = [
        [label, ", ".join(f"{medians['gale l4', *key] / medians[peer, *key]:.2g} times {peer}" for peer in PEERS)]
        for key, label in RATIOS.items()
    ]
    costs = {
        it["mode"]: f"{it['mode']} {it['ns']:g} ns"
        for it in results["packet"]
        if (it["ip"], it["protocol"], it["case"], it["flows"]) == (4, "tcp", "established", 1)
    }
    rows.append(["CPU time that gale adds to a packet", ", ".join(costs[mode] for mode in MODES)])
    failover = results["control"]["figures"]["next commit"]["median_ms"]
    rows.append(["time without decisions after the leader's crash; forwarding continues", f"{short(failover)} ms"])
    return grid(["measured", "median"], rows)
