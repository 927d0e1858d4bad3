"""Decides how frames leave XDP for a network card: by XDP_TX, by a redirect, or through TC (bpf/output/handover.c).

XDP_TX sends a frame back through the card on which it arrived, and every driver with XDP can do that from every
processor. A redirect to another card needs more from that card's driver. TC is slower, but works with every interface.
"""

from dataclasses import dataclass, replace

from gale.core.machine.drivers import DRIVERS, LITTLE_HEADROOM, NEED_SMALL_PAGES, Driver, Native, Redirects

_XDP_BOND_MODES = ("balance-rr", "active-backup", "balance-xor", "802.3ad")


@dataclass(frozen=True, slots=True)
class Card:
    """A Card is a network interface with the facts that matter to XDP."""

    name: str
    kind: str = ""  # This is the kind of a virtual interface, such as "bond" or "veth". It is empty for a NIC.
    driver: str = ""
    ethernet: bool = True  # Its frames have an Ethernet header.
    native: bool | None = None  # The kernel reports that the driver runs XDP. Before Linux 6.3, this is None.
    accepts_redirects: bool | None = None  # The kernel reports that it takes redirected frames now. Likewise.
    program: bool = False  # The driver runs an XDP program, whether gale's or someone else's.
    queues: int = 0  # This is the "combined" count of `ethtool -l`.
    processors: int = 1  # This is one more than the highest number of a processor that is online.
    has_gro: bool = False  # Generic receive offload is on. This is read only for a veth.
    large_pages: bool = False  # The machine's memory pages are larger than 4 KiB.
    lacks_headroom: bool = False  # It has been seen to refuse changes of a frame's length in XDP.
    hides_vlan: bool = False  # It was looked up for a VLAN on top of it, and strips the tags before XDP sees them.
    speed: int = 0  # This is in Mbit/s, or 0 if it is unknown.
    mtu: int = 1500
    carrier_changes: int = 0
    bond_mode: str = ""
    ports: tuple["Card", ...] = ()  # These are the ports of a bond, or the virtual function below hv_netvsc.

    @property
    def drivers(self) -> list[tuple["Card", Driver]]:
        """Return this card and its ports, each with its driver, as far as gale knows that driver."""
        return [(card, DRIVERS[card.driver]) for card in (self, *self.ports) if card.driver in DRIVERS]


def has_native_xdp(card: Card) -> bool | None:
    """Return whether the driver runs XDP programs, or None if only an attempt can show it."""
    if card.kind == "bond":
        ports = [has_native_xdp(port) for port in card.ports]
        is_refused = any(driver.redirects is Redirects.NO for _, driver in card.drivers)
        if card.bond_mode not in _XDP_BOND_MODES or is_refused or False in ports:
            return False
        return all(ports) or None
    if card.native is None and card.driver in DRIVERS:
        return DRIVERS[card.driver].native is Native.YES
    return card.native


def why_avoid_native(card: Card) -> str:
    """Return why native XDP would do harm on this card, although its driver has it, or an empty string."""
    for nic, driver in card.drivers:
        if driver.obstacle or (nic.large_pages and nic.driver in NEED_SMALL_PAGES):
            return f"{nic.driver}, the driver of {nic.name}, {driver.obstacle or LITTLE_HEADROOM}"
    return f"the driver of {card.name} {LITTLE_HEADROOM}" if card.lacks_headroom else ""


def resets_link(card: Card) -> bool:
    """Return whether the first XDP program interrupts the link. That is assumed of a NIC with an unknown driver."""
    if card.kind:
        return any(map(resets_link, card.ports))
    return DRIVERS[card.driver].resets_link if card.driver in DRIVERS else card.name != "lo"


def needs_program(card: Card) -> bool:
    """Return whether the card would take redirected frames once it runs a program. A veth depends on its peer."""
    if card.program or card.kind == "veth" or _lasting_obstacle(card) or not has_native_xdp(card):
        return False
    return not card.accepts_redirects or any(driver.redirects is Redirects.WITH_PROGRAM for _, driver in card.drivers)


def with_program(card: Card) -> Card:
    """Return the card as it will be once it has got the program that it needs, if any."""
    return replace(card, program=True, accepts_redirects=True) if needs_program(card) else card


def why_through_tc(card: Card, mode: str, is_public: bool) -> str:
    """Return why frames must leave the card through TC now, or an empty string if XDP can send them.

    `mode` is the public side's hook: "native", "generic" or "tc". Generic XDP can send through every interface.
    """
    if not card.ethernet:
        return f"{card.name} has no MAC addresses"
    if mode != "native":
        return "gale receives client packets in TC" if mode == "tc" else ""
    # A bond turns XDP_TX into a redirect if it chooses another port, and a veth needs the same for both.
    if is_public and card.kind not in ("bond", "veth"):
        return ""
    if needs_program(card) and resets_link(card):
        return f"{card.name} needs an XDP program, which would reset its link (gale-lb tries after a boot or --detach)"
    accepts = card.program and has_native_xdp(card) if card.accepts_redirects is None else card.accepts_redirects
    if (obstacle := _lasting_obstacle(card)) or (accepts and not needs_program(card)):
        return obstacle
    hint = " (it is a veth, and GRO is off at its other end)" if card.kind == "veth" else ""
    return f"{card.name} takes no frames from XDP{hint}"


def _lasting_obstacle(card: Card) -> str:
    """Return the reason against redirects that the kernel does not report, and that no program removes."""
    for nic, driver in card.drivers:
        if driver.redirects is Redirects.NO:
            return f"{card.name} takes no frames from XDP (the driver {nic.driver} cannot send them)"
        if driver.redirects is Redirects.QUEUE_PER_PROCESSOR and nic.queues < nic.processors:
            return (
                f"{nic.driver} needs a queue for each of {nic.processors} processors, and {nic.name} has {nic.queues}"
                f" (ethtool -L {nic.name} combined {nic.processors}, if the card has that many)"
            )
    return ""
