"""Lists the contestants, and the kinds of traffic in which they are compared."""

from dataclasses import dataclass

from bench.capacity.reflector import BULK_FLOWS, FLOWS_MAX, Activity, Side

GALE, NFTABLES, HAPROXY, NGINX, BARE = CONTESTANTS = "gale", "nftables", "HAProxy", "nginx", "bare XDP"
FORWARDERS = GALE, NFTABLES, BARE
FEW = 1_000
LASTING = "lasting"
"""LASTING is the case of lasting.py, which measures only gale."""


@dataclass(frozen=True, slots=True)
class Case:
    """A Case is one row of the tables. Its work is counted in Gbit in a bulk transfer, and otherwise in pieces."""

    label: str
    activity: Activity
    contestants: tuple[str, ...] = CONTESTANTS
    flows: int = FEW
    sender: Side = Side.CLIENT
    version: int = 4
    is_udp: bool = False
    mode: str = "l4"
    warm_up_s: float = 0.2
    """The traffic runs this long before it is measured. New connections cause work that begins only later."""
    poll_ns: int = 20_000  # The reflector looks for frames this often.

    @property
    def is_bulk(self) -> bool:
        return self.activity is Activity.BULK

    @property
    def label_with_unit(self) -> str:
        return f"{self.label}, Gbit" if self.is_bulk else self.label

    @property
    def needs_handshakes(self) -> bool:
        """Return whether connections must be opened before the measurement."""
        return bool(self.flows) and not self.is_udp and self.mode == "l4"


CASES = {
    "requests": Case("requests", Activity.REQUEST),
    "requests-ipv6": Case("requests over IPv6", Activity.REQUEST, version=6),
    "requests-udp": Case("requests over UDP", Activity.REQUEST, (GALE, NFTABLES, NGINX, BARE), is_udp=True),
    "upload": Case("upload", Activity.BULK, flows=BULK_FLOWS),
    "download": Case("download", Activity.BULK, flows=BULK_FLOWS, sender=Side.SERVER),
    "packets": Case("small packets to servers", Activity.STREAM, FORWARDERS),
    "packets-many": Case(f"small packets to servers, {FLOWS_MAX:,} flows", Activity.STREAM, FORWARDERS, FLOWS_MAX),
    "packets-l2": Case("small packets to servers, `l2`", Activity.STREAM, (GALE, BARE), mode="l2"),
    "packets-l3": Case("small packets to servers, `l3`", Activity.STREAM, (GALE, BARE), mode="l3"),
    "replies": Case("small packets to clients", Activity.STREAM, FORWARDERS, sender=Side.SERVER),
    "replies-many": Case(
        f"small packets to clients, {FLOWS_MAX:,} flows", Activity.STREAM, FORWARDERS, FLOWS_MAX, Side.SERVER
    ),
    "connections": Case("short connections", Activity.CONNECT, flows=0, warm_up_s=1.5),
}
"""CASES has the cases by name, in the order in which they run. New connections come last, as they fill the tables."""
