"""The network cards and interfaces that gale is tried on, with their wiring and the expected result. Pure values."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

MODES = ("l4", "l2", "l3")
REQUESTS = 20
"""Requests in each mode."""

Version = tuple[int, int]
"""Of Linux."""

PUBLIC, PRIVATE = "10.92.1", "10.92.2"
GALE, NODE, CLIENT = 10, 100, 200
"""The last byte of each machine's address."""
SERVED = {"l2": "203.0.113.82", "l3": "203.0.113.83"}
PORT = 8080
VLAN = 7
"""Its number, and that of every interface that stands on a card."""

LAYERS = {
    "vlan": f"ip link add link {{card}} name {{name}} type vlan id {VLAN}",
    "macvlan": "ip link add link {card} name {name} type macvlan mode bridge",
    "bridge": "ip link add name {name} type bridge; ip link set {card} master {name}",
    "bond": "ip link add name {name} type bond mode active-backup miimon 100; ip link set {card} master {name}",
}
"""Interfaces on top of a card, and how each is made."""
LAYER_MODULES = ("8021q", "macvlan", "bonding", "bridge")


@dataclass(frozen=True, slots=True)
class Card:
    """A network card that qemu has.

    device  qemu's name for it
    module  Linux's driver
    native  the first Linux whose driver runs XDP itself; None: none does
    queues  pairs of them
    """

    name: str
    device: str
    module: str
    native: Version | None
    queues: int = 1


CARDS = (
    Card("virtio-net", "virtio-net-pci", "virtio_net", (4, 10)),
    Card("virtio-net-mq", "virtio-net-pci", "virtio_net", (4, 10), queues=4),
    Card("e1000e", "e1000e", "e1000e", None),
    Card("vmxnet3", "vmxnet3", "vmxnet3", (6, 6)),
    Card("igb", "igb", "igb", (5, 10)),
)
_BY_NAME = {card.name: card for card in CARDS}


@dataclass(frozen=True, slots=True)
class Case:
    """`private` is None with one arm; `layer` stands on the card of `side`, "public" or "private".

    virtio-net/two              two cards of one driver: clients on one, nodes on the other
    virtio-net+e1000e/two       clients on a virtio-net, nodes on an e1000e
    virtio-net/one              one card for both
    virtio-net/two/vlan-public  the public interface is a VLAN's on the card
    """

    public: Card
    private: Card | None
    layer: str = ""
    side: str = ""

    @property
    def name(self) -> str:
        pair = self.public.name
        if self.private and self.private != self.public:
            pair += f"+{self.private.name}"
        return "/".join(
            [pair, "two" if self.private else "one", *([f"{self.layer}-{self.side}"] if self.layer else [])]
        )

    @property
    def cards(self) -> tuple[Card, ...]:
        return tuple(card for card in (self.public, self.private) if card)

    def card(self, side: str) -> str:
        """The guest's name for the card that is used for a side. With one arm that is wired where the nodes are."""
        if self.private is None:
            return card_name(self.public, "private")
        return card_name(self.private if side == "private" else self.public, side)

    def interface(self, side: str) -> str:
        """What gale-lb is told."""
        return f"{self.layer}{VLAN}" if side == self.side else self.card(side)

    def expected(self, linux: Version) -> str:
        """How XDP is attached to the public interface. A bond has XDP where its cards have."""
        native = self.public.native is not None and linux >= self.public.native
        stacked = self.layer if self.side == "public" else ""
        return "native" if native and stacked in ("", "bond") else "generic"


def card_name(card: Card, side: str) -> str:
    """The guest's name for one of the two cards of a kind."""
    return f"{card.name}-{side[:3]}".replace("virtio-net", "virtio")


def cases() -> tuple[Case, ...]:
    """All there are. Layers stand on a card with XDP in its driver, and on one without."""
    same = [case for card in CARDS for case in (Case(card, card), Case(card, None))]
    virtio, e1000e = _BY_NAME["virtio-net"], _BY_NAME["e1000e"]
    mixed = [Case(virtio, e1000e), Case(e1000e, virtio)]
    layered = [
        Case(card, card, layer, side) for card in (virtio, e1000e) for side in ("private", "public") for layer in LAYERS
    ]
    return (*same, *mixed, *layered)


def chosen(names: Iterable[str], devices: Iterable[str]) -> tuple[Case, ...]:
    """The cases of these names, all for none, as far as qemu has the devices. Raises ValueError for another name."""
    wanted, by_name = set(names), {case.name: case for case in cases()}
    if unknown := wanted - by_name.keys():
        raise ValueError(f"no case {', '.join(sorted(unknown))}; there are {', '.join(by_name)}")
    possible = set(devices)
    return tuple(
        case
        for name, case in by_name.items()
        if (not wanted or name in wanted) and all(card.device in possible for card in case.cards)
    )


def required_cards(chosen: Iterable[Case]) -> tuple[tuple[Card, str], ...]:
    """The cards that a guest needs for these cases, each with the side that it is wired to."""
    cards = [
        end
        for case in chosen
        for end in (
            ((case.public, "public"), (case.private, "private")) if case.private else ((case.public, "private"),)
        )
    ]
    return tuple(dict.fromkeys(cards))


def configuration(case: Case, state: str) -> str:
    """lb.toml, with a service in each mode."""
    services = "".join(
        f'[[service]]\nname = "{mode}"\nport = {PORT}\naddresses = ["{address}"]\nmode = "{mode}"\n'
        for mode, address in SERVED.items()
    )
    return f"""\
[private_interface]
net_interface_private = "{case.interface("private")}"
[public_interface]
net_interface_public = "{case.interface("public")}"
clients_port = {PORT}
[node_health]
checks_before_routing = 2
checks_timeout = "10s"
[load_balancer_quorum]
addresses = [{{ ip = "{PRIVATE}.{GALE}" }}]
{services}[state]
directory = "{state}"
[web]
address = "private"
"""


def setup(case: Case) -> str:
    """Shell commands that give the guest its interfaces and addresses. Cards are down before."""
    sides = {"private": PRIVATE, "public": PUBLIC} if case.private else {"private": PRIVATE}
    lines = []
    for side, network in sides.items():
        name = case.interface(side)
        if side == case.side:
            card = case.card(side)
            lines += [LAYERS[case.layer].format(card=card, name=name), f"ip link set {card} up"]
        lines += [f"ip addr add {network}.{GALE}/24 dev {name}", f"ip link set {name} up"]
    return "\n".join(lines) + "\n"


def teardown(case: Case) -> str:
    """The opposite, with what gale-lb has left."""
    cards = [card_name(card, side) for card, side in required_cards([case])]
    lines = ["rm -rf /sys/fs/bpf/gale /run/gale*"]
    if case.layer:
        lines.append(f"ip link del {case.layer}{VLAN}")
    for card in cards:
        lines += [f"ip link set {card} {mode} off" for mode in ("xdpdrv", "xdpgeneric")]
        lines += [f"tc qdisc del dev {card} clsact", f"ip addr flush dev {card}", f"ip link set {card} down"]
    return "\n".join(lines) + "\n"


def address(case: Case, mode: str) -> str:
    """Where clients ask."""
    return SERVED.get(mode, f"{PUBLIC if case.private else PRIVATE}.{GALE}")


@dataclass(frozen=True, slots=True)
class Row:
    """What came of one mode of a case. `attachment`: how programs are attached to each interface."""

    case: Case
    linux: Version
    mode: str
    attachment: str
    answered: int

    @property
    def passed(self) -> bool:
        return self.answered == REQUESTS and self.case.expected(self.linux) in self.attachment


def table(rows: Sequence[Row]) -> str:
    """For people."""
    head = ("card", "kernel", "mode", "way taken", "answered", "")
    lines = [
        (
            row.case.name,
            ".".join(map(str, row.linux)),
            row.mode,
            row.attachment or "-",
            f"{row.answered} of {REQUESTS}",
            "" if row.passed else "WRONG",
        )
        for row in rows
    ]
    widths = [max(len(line[column]) for line in (head, *lines)) for column in range(len(head))]
    return "".join(
        "  ".join(word.ljust(width) for word, width in zip(line, widths, strict=True)).rstrip() + "\n"
        for line in (head, *lines)
    )
