"""gale: a layer-4 load balancer in the kernel whose load balancers agree through Raft.

docs/contributing/ARCHITECTURE.md shows the path of a health check and of a packet through these modules.
"""

__version__ = "0.5.0"
