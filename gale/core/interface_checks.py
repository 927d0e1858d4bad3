"""Refusals and warnings about the configured network interfaces, each one line for operators."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

# Offloads that merge several segments into one that is larger than the MTU. The kernel turns them off on an interface
# with XDP, but not on the interfaces below it.
MERGING_OFFLOADS = ("rx-gro", "rx-gro-hw", "rx-lro")
VLAN_STRIPPING_OFFLOAD = "rx-vlan-hw-parse"  # removes VLAN tags from frames, so that XDP does not see them
STACKED = ("vlan", "macvlan", "macvtap", "ipvlan")  # kinds whose lower interface may be in another network namespace


@dataclass(frozen=True, slots=True)
class LayeredInterface:
    """A network interface, and its relation to others in its network namespace."""

    name: str
    ethernet: bool = True  # its frames have an Ethernet header
    kind: str = ""  # "vlan", "macvlan", "bond" and so on; empty for a network card
    master: str = ""  # the bridge or bond of which it is a port
    below: tuple[str, ...] = ()  # its lower interfaces
    vlans: tuple[str, ...] = ()  # VLAN interfaces on top of it
    features: frozenset[str] = frozenset()  # offloads that are on


REDIRECTED = "XDP redirect"  # how packets reach an interface towards nodes; otherwise "through TC: " and the reason

Interfaces = Mapping[str, LayeredInterface]  # by name


def refusal(public: LayeredInterface) -> str:
    """Why this cannot be the public interface; empty if it can."""
    if public.ethernet:
        return ""
    return (
        f"public_interface.net_interface_public: {public.name} is no Ethernet interface (a tunnel, such as TUN, PPP or"
        " WireGuard): gale takes clients' packets from Ethernet frames only: name the interface that they arrive at"
    )


def why_l2_unsupported(private: LayeredInterface, bridged: Collection[str]) -> str:
    """Why this cannot be the private interface of these l2 services; empty if it can."""
    if private.ethernet or not bridged:
        return ""
    return (
        f"mode l2 of {', '.join(bridged)}: {private.name} is a tunnel without MAC addresses, and l2 changes nothing but"
        " those: take l4 or l3, or name an Ethernet interface in private_interface.net_interface_private"
    )


def why_floating_source_unsupported(private: LayeredInterface, sources: Collection[str]) -> str:
    """Why nodes behind this private interface cannot follow floating addresses; empty if they can."""
    if private.ethernet or not sources:
        return ""
    return (
        f"floating_address.source {', '.join(sources)}: {private.name} is a tunnel without MAC addresses, so nodes"
        " cannot learn which load balancer has it: leave `source` out and take l3, or name an Ethernet interface in"
        " private_interface.net_interface_private"
    )


def warnings(public: LayeredInterface, known: Interfaces) -> tuple[str, ...]:
    """Settings that make gale work worse than expected, each with its remedy."""
    lines = []
    if public.master:
        master = known.get(public.master, LayeredInterface(public.master))
        why = "clients' packets come by its other ports, too" if master.kind == "bond" else "it has the addresses"
        lines.append(f"{public.name} is a port of {public.master}: name that as the public interface: {why}")
    if public.kind in STACKED and not public.below:
        lines.append(
            f"{public.name} stands on an interface of another network namespace: gale cannot stop that from merging"
            " segments, which are then too big and dropped: ethtool -K PARENT gro off there"
        )
    cards = {"": [public], "bond": [known[name] for name in public.below if name in known]}.get(public.kind, [])
    if public.vlans and (stripping := [card.name for card in cards if VLAN_STRIPPING_OFFLOAD in card.features]):
        remedy = " && ".join(f"ethtool -K {name} rxvlan off" for name in stripping)
        lines.append(
            f"{' and '.join(stripping)} takes VLAN tags out of frames before gale sees them, and"
            f" {' and '.join(public.vlans)} stands on {public.name}: clients there get no answers: {remedy}"
        )
    return tuple(lines)


def interfaces_below(top: LayeredInterface, known: Interfaces) -> tuple[LayeredInterface, ...]:
    """All lower interfaces, directly and indirectly."""
    lower: dict[str, LayeredInterface] = {}
    queue = list(top.below)
    while queue:
        name = queue.pop(0)
        if name in known and name not in lower:
            lower[name] = known[name]
            queue += known[name].below
    return tuple(lower.values())


def merging_below(top: LayeredInterface, known: Interfaces) -> dict[str, tuple[str, ...]]:
    """Lower interface -> its offloads that merge segments before they reach the top one."""
    merging = {
        card.name: tuple(name for name in MERGING_OFFLOADS if name in card.features)
        for card in interfaces_below(top, known)
    }
    return {name: features for name, features in merging.items() if features}
