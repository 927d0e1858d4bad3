"""Describes the NICs and stacked interfaces that gale is tested on, and the expected results. It does no I/O."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

MODES = ("l4", "l2", "l3")
REQUESTS = 20
"""This many requests are sent in each mode."""

Version = tuple[int, int]
"""This is the major and minor version of Linux."""

PUBLIC, PRIVATE = "10.92.1", "10.92.2"
GALE, NODE, CLIENT = 10, 100, 200
"""These are the last bytes of the machines' addresses."""
SERVED = {"l2": "203.0.113.82", "l3": "203.0.113.83"}
PORT = 8080
VLAN = 7
"""This is the VLAN ID, and also the number in the name of every stacked interface."""

LAYERS = {
    "vlan": f"ip link add link {{card}} name {{name}} type vlan id {VLAN}",
    "macvlan": "ip link add link {card} name {name} type macvlan mode bridge",
    "bridge": "ip link add name {name} type bridge; ip link set {card} master {name}",
    "bond": "ip link add name {name} type bond mode active-backup miimon 100; ip link set {card} master {name}",
}
"""These commands create each kind of interface that can be stacked on a NIC."""
LAYER_MODULES = ("8021q", "macvlan", "bonding", "bridge")


@dataclass(frozen=True, slots=True)
class Card:
    """A Card is a NIC that qemu can emulate.

    `device` is qemu's name for it, `module` is its Linux driver, and `queues` is the number of queue pairs. `native` is
    the first Linux version whose driver supports native XDP, or None if none does.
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
    """A Case is one arrangement of NICs on the load balancer.

    `private` is None in a one-armed setup. `layer` is stacked on the NIC of `side`, which is "public" or "private".
    Here are some names of cases:

    - virtio-net/two has two NICs with the same driver, one for clients and one for nodes.
    - virtio-net+e1000e/two has clients on a virtio-net and nodes on an e1000e.
    - virtio-net/one has a single NIC for both.
    - virtio-net/two/vlan-public has a VLAN interface as its public interface.
    - e1000e/two/vlan-public/xdp also sets `public_interface.hook`, which the others leave at its default.
    """

    public: Card
    private: Card | None
    layer: str = ""
    side: str = ""
    hook: str = ""

    @property
    def name(self) -> str:
        pair = self.public.name
        if self.private and self.private != self.public:
            pair += f"+{self.private.name}"
        stacked = f"{self.layer}-{self.side}" if self.layer else ""
        return "/".join(filter(None, [pair, "two" if self.private else "one", stacked, self.hook]))

    @property
    def cards(self) -> tuple[Card, ...]:
        return tuple(card for card in (self.public, self.private) if card)

    def card(self, side: str) -> str:
        """Return the guest's name for the NIC of a side. A single NIC is connected to the nodes' network."""
        if self.private is None:
            return card_name(self.public, "private")
        return card_name(self.private if side == "private" else self.public, side)

    def interface(self, side: str) -> str:
        """Return the interface name that gale-lb is configured with for a side."""
        return f"{self.layer}{VLAN}" if side == self.side else self.card(side)

    def expected(self, linux: Version) -> str:
        """Return how gale should attach to the public interface. A bond supports native XDP if its NICs do."""
        native = self.public.native is not None and linux >= self.public.native
        stacked = self.layer if self.side == "public" else ""
        if native and stacked in ("", "bond"):
            return "native"
        return "generic" if self.hook == "xdp" else "tc"


def card_name(card: Card, side: str) -> str:
    """Return the guest's name for one of the two NICs of a kind."""
    return f"{card.name}-{side[:3]}".replace("virtio-net", "virtio")


def cases() -> tuple[Case, ...]:
    """Return all cases. Each stacked interface is tried on one NIC with native XDP and on one without."""
    same = [case for card in CARDS for case in (Case(card, card), Case(card, None))]
    virtio, e1000e = _BY_NAME["virtio-net"], _BY_NAME["e1000e"]
    mixed = [Case(virtio, e1000e), Case(e1000e, virtio)]
    layered = [
        Case(card, card, layer, side) for card in (virtio, e1000e) for side in ("private", "public") for layer in LAYERS
    ]
    # This one is last, because it leaves the NIC's receive offloads switched off.
    generic = Case(e1000e, e1000e, "vlan", "public", hook="xdp")
    return (*same, *mixed, *layered, generic)


def chosen(names: Iterable[str], devices: Iterable[str]) -> tuple[Case, ...]:
    """Return the named cases, or all if none is named, leaving out those whose devices qemu lacks.

    Raises ValueError for an unknown name.
    """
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
    """Return the NICs that a guest needs for these cases, each with the side that it is connected to."""
    cards = [
        end
        for case in chosen
        for end in (
            ((case.public, "public"), (case.private, "private")) if case.private else ((case.public, "private"),)
        )
    ]
    return tuple(dict.fromkeys(cards))


def configuration(case: Case, state: str) -> str:
    """Return an lb.toml with one service in each mode."""
    services = "".join(
        f'[[service]]\nname = "{mode}"\nport = {PORT}\naddresses = ["{address}"]\nmode = "{mode}"\n'
        for mode, address in SERVED.items()
    )
    hook = f'hook = "{case.hook}"\n' if case.hook else ""
    return f"""\
[private_interface]
net_interface_private = "{case.interface("private")}"
[public_interface]
net_interface_public = "{case.interface("public")}"
{hook}clients_port = {PORT}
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
    """Return shell commands that create the guest's interfaces and addresses. The NICs must be down beforehand."""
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
    """Return shell commands that undo `setup` and remove gale-lb's state, after it has been detached."""
    cards = [card_name(card, side) for card, side in required_cards([case])]
    lines = ["rm -rf /run/gale*"]
    if case.layer:
        lines.append(f"ip link del {case.layer}{VLAN}")
    for card in cards:
        lines += [f"ip addr flush dev {card}", f"ip link set {card} down"]
    return "\n".join(lines) + "\n"


def address(case: Case, mode: str) -> str:
    """Return the address at which clients reach the service of a mode."""
    return SERVED.get(mode, f"{PUBLIC if case.private else PRIVATE}.{GALE}")


@dataclass(frozen=True, slots=True)
class Row:
    """A Row is the result of one mode in one case. `attachment` says how the programs attached to each interface."""

    case: Case
    linux: Version
    mode: str
    attachment: str
    answered: int

    @property
    def passed(self) -> bool:
        public = f"{self.case.interface('public')} {self.case.expected(self.linux)}"
        return self.answered == REQUESTS and public in self.attachment


def table(rows: Sequence[Row]) -> str:
    """Format the results as a table with aligned columns."""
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
