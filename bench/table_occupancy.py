"""Counts the l4 flows that tables of the default size refuse or evict. Run `python -m bench.table_occupancy` as root.

Clients with random addresses and ports each send a SYN, so that all connections are half open at once. Then each sends
its next packet.
"""

import argparse
import json
import random
import socket
import struct
from collections import Counter
from pathlib import Path

from bench.packet import CAPACITY
from bench.packet_rig import ACK, NODES, PORT, SERVICES, SLOTS, SYN, TO_NODE, Family, Rig, fast_frames, frame

FAMILY, SERVICE = Family(4, "tcp"), (SERVICES[4], PORT)
CASES = (3, CAPACITY // 2), (10, CAPACITY // 2), (NODES, CAPACITY // 2), (10, CAPACITY), (NODES, CAPACITY)
"""Each case is a number of nodes and of flows. Three nodes run out of SNAT ports before the tables are full."""
EPHEMERAL_PORTS = 32768, 61000


class RandomClients:
    """RandomClients opens flows from random addresses. The seed chooses them, and the secret that hashes the flows."""

    def __init__(self, seed: int) -> None:
        rng = random.Random(seed)
        self._rig = Rig("l4", CAPACITY, floating=True, secret=rng.randbytes(32))
        addresses = rng.sample(range(1 << 24, 224 << 24), CAPACITY)
        clients = [(socket.inet_ntoa(address.to_bytes(4)), rng.randrange(*EPHEMERAL_PORTS)) for address in addresses]
        self._rig.store_flows(TO_NODE, fast_frames(FAMILY, clients, SERVICE))

    def connect(self, nodes: int, flows: int) -> dict[str, int]:
        """Open flows to this many nodes in empty tables, and count those that are refused or evicted."""
        self._rig.forget_flows()
        self._rig.maps.slots.assign("bench", struct.pack(f"={SLOTS}H", *(1 + slot % nodes for slot in range(SLOTS))))
        opened = self._send(SYN, flows, "opened")
        return {"refused": flows - opened, "evicted": opened - self._send(ACK, flows, "forwarded")}

    def _send(self, flags: int, flows: int, verdict: str) -> int:
        before = self._rig.counters()[verdict]
        self._rig.run("bench_public4", "gale_public", frame(FAMILY, SERVICE, SERVICE, flags), TO_NODE, flows, flows)
        return self._rig.counters()[verdict] - before


def measure(rounds: int) -> dict[str, Counter[str]]:
    """Return the counts of every case, summed over all rounds."""
    rows: dict[str, Counter[str]] = {}
    for clients in map(RandomClients, range(rounds)):
        for nodes, flows in CASES:
            row = rows.setdefault(f"{flows:,} at once, {nodes} nodes", Counter())
            row.update({"connections": flows, **clients.connect(nodes, flows)})
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the figures to this file")
    parser.add_argument("--quick", action="store_true", help="run one round")
    arguments = parser.parse_args()
    rounds = 1 if arguments.quick else 8
    text = json.dumps({"results": measure(rounds), "rounds": rounds}, indent=1)
    print(text)
    if arguments.json:
        arguments.json.write_text(text + "\n")


if __name__ == "__main__":
    main()
