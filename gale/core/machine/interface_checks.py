"""Checks whether the configured network interfaces suit gale, and words each error or warning as one line."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

# These offloads merge several segments into one that is larger than the MTU. The kernel turns them off on an interface
# with XDP, but not on the interfaces below it.
MERGING_OFFLOADS = ("rx-gro", "rx-gro-hw", "rx-lro")
LARGE_RECEIVE_OFFLOAD = (
    "rx-lro"  # The kernel cannot split up again what this one has merged, so it cannot be forwarded.
)
VLAN_STRIPPING_OFFLOAD = "rx-vlan-hw-parse"  # This removes VLAN tags from frames, so that XDP does not see them.
# The lower interface of these kinds may be in another network namespace.
STACKED = ("vlan", "macvlan", "macvtap", "ipvlan")


@dataclass(frozen=True, slots=True)
class LayeredInterface:
    """A LayeredInterface is a network interface, with its relations to others in its network namespace."""

    name: str
    ethernet: bool = True  # its frames have an Ethernet header
    kind: str = ""  # "vlan", "macvlan", "bond" and so on, or empty for a NIC
    master: str = ""  # the bridge or bond of which it is a port
    below: tuple[str, ...] = ()  # its lower interfaces
    vlans: tuple[str, ...] = ()  # VLAN interfaces on top of it
    features: frozenset[str] = frozenset()  # offloads that are on
    mtu: int = 0
    bond_mode: str = ""


# This says how packets reach an interface towards nodes. The alternative is "through TC: " and a reason.
REDIRECTED = "XDP redirect"

Interfaces = Mapping[str, LayeredInterface]  # by name


def refusal(public: LayeredInterface) -> str:
    """Return why this cannot be the public interface, or an empty string if it can."""
    if public.ethernet:
        return ""
    return (
        f"public_interface.net_interface_public: {public.name} is not an Ethernet interface (a tunnel, such as TUN,"
        " PPP or WireGuard): gale reads clients' packets only from Ethernet frames: name the interface they arrive at"
    )


def why_l2_unsupported(private: LayeredInterface, bridged: Collection[str]) -> str:
    """Return why this cannot be the private interface of these l2 services, or an empty string if it can."""
    if private.ethernet or not bridged:
        return ""
    return (
        f"mode l2 of {', '.join(bridged)}: {private.name} is a tunnel without MAC addresses, and l2 rewrites only"
        " those: use l4 or l3, or name an Ethernet interface in private_interface.net_interface_private"
    )


def why_floating_source_unsupported(private: LayeredInterface, sources: Collection[str]) -> str:
    """Return why nodes behind this interface cannot follow floating sources, or an empty string if they can."""
    if private.ethernet or not sources:
        return ""
    return (
        f"floating_address.source {', '.join(sources)}: {private.name} is a tunnel without MAC addresses, so nodes"
        " cannot learn which load balancer has it: remove `source` and use l3, or name an Ethernet interface in"
        " private_interface.net_interface_private"
    )


def warnings(public: LayeredInterface, known: Interfaces, in_tc: bool = False) -> tuple[str, ...]:
    """Return a warning with a remedy for each setting of the public interface that makes gale work worse."""
    lines = []
    if public.master:
        master = known.get(public.master, LayeredInterface(public.master))
        why = "clients' packets also arrive at its other ports" if master.kind == "bond" else "it has the addresses"
        lines.append(f"{public.name} is a port of {public.master}: name that as the public interface: {why}")
    if in_tc:  # TC accepts merged segments, and sees the tags that a NIC has stripped.
        return tuple(lines)
    if public.kind == "bridge":
        lines.append(
            f"{public.name} is a bridge, on which XDP breaks the checksums of guests and cannot forward datagrams that"
            ' the kernel has reassembled: set public_interface.hook = "auto"'
        )
    if public.kind in STACKED and not public.below:
        lines.append(
            f"{public.name} is on top of an interface in another network namespace: gale cannot stop it from merging"
            " segments, which are then too big and dropped: run ethtool -K PARENT gro off there"
        )
    nics = {"": [public], "bond": [known[name] for name in public.below if name in known]}.get(public.kind, [])
    if public.vlans and (stripping := [nic.name for nic in nics if VLAN_STRIPPING_OFFLOAD in nic.features]):
        remedy = " && ".join(f"ethtool -K {name} rxvlan off" for name in stripping)
        lines.append(
            f"{' and '.join(stripping)} strips VLAN tags from frames before gale sees them, and"
            f" {' and '.join(public.vlans)} is on top of {public.name}: clients there get no replies if gale"
            f" forwards in XDP: {remedy}"
        )
    return tuple(lines)


def bond_warnings(names: Collection[str], known: Interfaces) -> tuple[str, ...]:
    """Warn of each bond at or below these interfaces whose mode disturbs floating addresses."""
    stack = [link for name in names if name in known for link in (known[name], *interfaces_below(known[name], known))]
    return tuple(
        f"{bond.name} is a bond in mode {bond.bond_mode}, which sends from several MAC addresses, so clients can be"
        " lost when a floating address moves: use mode active-backup or 802.3ad"
        for bond in dict.fromkeys(stack)
        if bond.bond_mode in ("balance-tlb", "balance-alb")
    )


def interfaces_below(top: LayeredInterface, known: Interfaces) -> tuple[LayeredInterface, ...]:
    """Return all interfaces below this one, directly or indirectly."""
    lower: dict[str, LayeredInterface] = {}
    queue = list(top.below)
    while queue:
        name = queue.pop(0)
        if name in known and name not in lower:
            lower[name] = known[name]
            queue += known[name].below
    return tuple(lower.values())


def merging_below(top: LayeredInterface, known: Interfaces) -> dict[str, tuple[str, ...]]:
    """Map each lower interface to its offloads that merge segments before they reach the top one."""
    merging = {
        lower.name: tuple(name for name in MERGING_OFFLOADS if name in lower.features)
        for lower in interfaces_below(top, known)
    }
    return {name: features for name, features in merging.items() if features}
