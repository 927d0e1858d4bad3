"""Manages gale's BPF programs and maps in the Linux kernel, which is where packets are forwarded.

No packet waits for this package. It loads the programs, writes the cluster's decisions into their maps, keeps the
copies of the kernel's routes and neighbours current, and reads flows and counters back. The programs keep forwarding
when gale-lb stops, and the next gale-lb takes them over without losing a packet.

`manager.py` is the entry point. It holds one `BpfDataplane` (`dataplane.py`) for each set of loaded programs, and
replaces it when a change needs other programs. Below that, `maps.py` writes the maps, with `listening/` for the
listeners and `balancing/` for the choice of a node. `flows/` reads, ends and replicates connections, `next_hops/` finds
out how nodes and clients are reached, and `maintenance.py` runs the background work. `programs/` loads programs,
`replacing/` swaps them for running ones, and `host/` makes the changes to the machine that they need. An import
contract in pyproject.toml lists these layers, and keeps imports from going upward.
"""
