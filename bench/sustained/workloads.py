"""Lists the workloads, and the groups in which they run side by side."""

from dataclasses import dataclass

LASTING_INTERVAL_S = 20  # These three are also in traffic.c.
SLOW_S = 4
TIMEOUT_S = 6


@dataclass(frozen=True)
class Workload:
    """A Workload is `rate` requests a second from `clients` addresses to a service with one server.

    `kind` is "glibc" or one of the kinds in traffic.c.
    """

    label: str
    kind: str
    port: int
    rate: int
    clients: int = 1_000
    idle_timeout_s: int = 0  # Outside DNS, a server that answers needs one for more than 1,900 new flows a second.

    @property
    def protocol(self) -> str:
        return "tcp" if self.kind == "tcp" else "udp"


WORKLOADS = {
    **{f"dns-{n}": Workload(f"DNS from {n:,} addresses", "single", 53, 5_000, n) for n in (2, 20, 1_000)},
    **{f"aaaa-{n}": Workload(f"A with AAAA from {n:,} addresses", "pair", 53, 5_000, n) for n in (2, 20, 1_000)},
    "glibc": Workload("glibc and dnsmasq, from one address", "glibc", 53, 1_000, 1),
    "questions": Workload("single questions on another port", "single", 5000, 3_000, idle_timeout_s=SLOW_S + 1),
    "exchanges": Workload("exchanges of three round trips", "exchange", 1812, 1_000),
    "one-way": Workload("datagrams without an answer", "one-way", 8125, 5_000),
    "tcp": Workload("short TCP connections", "tcp", 6000, 2_000),
    "lasting": Workload("requests in 55,000 lasting UDP flows", "lasting", 5001, 55_000 // LASTING_INTERVAL_S),
}
GROUPS = "dns-2,aaaa-1000,exchanges,lasting", "dns-20,aaaa-2,one-way", "dns-1000,aaaa-20,questions", "tcp,glibc"
"""Each group needs about one core. The default flow table has as many entries as four servers have ports."""
FASTER_GROUPS = (
    "questions=6000,one-way=7500,exchanges=1500",
    "dns-1000=15000,aaaa-2=10000",
    "one-way=10000,tcp=4000",
    "exchanges=3000,questions=10000",
)
"""A complete benchmark ends with these, which look for gale's limits and may therefore fail."""
NGINX_GROUPS = (
    "dns-20,one-way",
    "dns-2,dns-1000",
    "aaaa-2,glibc",
    "aaaa-20,exchanges",
    "aaaa-1000,questions",
    "tcp,lasting",
)
"""With larger groups, nginx would lack CPU time on two cores."""
