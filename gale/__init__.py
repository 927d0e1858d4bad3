"""gale is a layer-4 load balancer that forwards packets in the kernel and keeps its state in a Raft log.

The Raft log decides, the kernel forwards, and Python only carries decisions from one to the other. No packet waits for
Python, and forwarding continues while Python is down. The decisions are pure functions in `core`. The packages `raft`,
`dataplane` and `rpc` connect them to the log, the kernel and the network, and know each other only through `contracts`.
The packages `lb`, `node` and `kubernetes` assemble the three daemons, and `cli` has the command lines.

docs/contributing/ARCHITECTURE.md follows a health check and a packet through these modules.
"""

__version__ = "0.10.0"
