"""Describes the NICs and stacked interfaces that gale is tested on, and the expected results. It does no I/O."""

import shlex
from collections.abc import Iterable
from dataclasses import dataclass

SERVICES = ("l4", "l2", "l3", "floating", "cookies")
"""The last two are in mode l4. For them gale itself replies, to ARP requests and to SYNs."""
CLIENTS = 4
"""There are several clients, because a bond in mode balance-alb gives them different MAC addresses."""
REQUESTS = 20
"""The clients together send this many requests to each service."""

Version = tuple[int, int]
"""This is the major and minor version of Linux."""

PUBLIC, PRIVATE = "10.92.1", "10.92.2"
GALE, FLOATING, COOKIES, SOURCE, NODE, CLIENT = 10, 11, 12, 13, 100, 200
"""These are the last bytes of the machines' addresses, and of the floating ones."""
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

BOND = "bonded"
BOND_MODES = {
    "active-backup": "active-backup",
    "mac-active": "active-backup fail_over_mac active",
    "mac-follow": "active-backup fail_over_mac follow",
    "balance-rr": "balance-rr",
    "balance-xor": "balance-xor",
    "802.3ad": "802.3ad lacp_rate fast",
    "broadcast": "broadcast",
    "balance-tlb": "balance-tlb",
    "balance-alb": "balance-alb",
}
"""These are the settings of a bond with two ports. The last three have no native XDP."""
AGGREGATED = ("balance-rr", "balance-xor", "802.3ad", "broadcast")
"""In these modes, the switch has to treat both ports as one link."""


@dataclass(frozen=True, slots=True)
class Card:
    """A Card is a NIC that qemu can emulate.

    `device` is qemu's name for it, `module` is its Linux driver, and `queues` is the number of queue pairs. `native` is
    the first Linux version whose driver supports native XDP, or None if none does. With `processors`, the NIC gets a
    guest of its own that has this many.
    """

    name: str
    device: str
    module: str
    native: Version | None
    queues: int = 1
    processors: int = 0


CARDS = (
    Card("virtio-net", "virtio-net-pci", "virtio_net", (4, 10)),
    Card("virtio-net-mq", "virtio-net-pci", "virtio_net", (4, 10), queues=4),
    Card("virtio-net-4cpu", "virtio-net-pci", "virtio_net", (4, 10), queues=2, processors=4),
    Card("e1000e", "e1000e", "e1000e", None),
    Card("vmxnet3", "vmxnet3", "vmxnet3", (6, 6)),
    Card("igb", "igb", "igb", (5, 10)),
)
E1000 = Card("e1000", "e1000", "e1000", None)
"""This driver gets TC just as e1000e does, so it has only one case."""
SECOND_PORT = Card("virtio-net-b", "virtio-net-pci", "virtio_net", (4, 10))
_BY_NAME = {card.name: card for card in CARDS}


@dataclass(frozen=True, slots=True)
class Case:
    """A Case is one arrangement of NICs on the load balancer.

    `private` is None in a one-armed setup. `layer` is stacked on the NIC of `side`, which is "public" or "private".
    With `bonds`, that NIC is the first of a bond's two ports, and one gale-lb sees the bond in each of these modes.
    Here are some names of cases:

    - virtio-net/two has two NICs with the same driver, one for clients and one for nodes.
    - virtio-net+e1000e/two has clients on a virtio-net and nodes on an e1000e.
    - virtio-net/one has a single NIC for both.
    - virtio-net/two/vlan-public has a VLAN interface as its public interface.
    - e1000e/two/vlan-public/xdp also sets `public_interface.hook`, which the others leave at its default.
    - virtio-net/one/bonds/vlan-private has a VLAN interface on a bond, for clients and nodes.
    """

    public: Card
    private: Card | None
    layer: str = ""
    side: str = ""
    hook: str = ""
    bonds: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        pair = self.public.name
        if self.private and self.private != self.public:
            pair += f"+{self.private.name}"
        stacked = f"{self.layer}-{self.side}" if self.layer else ""
        bonds = "bonds" if self.bonds else ""
        return "/".join(filter(None, [pair, "two" if self.private else "one", bonds, stacked, self.hook]))

    @property
    def cards(self) -> tuple[Card, ...]:
        return tuple(card for card in (self.public, self.private) if card)

    def card(self, side: str) -> str:
        """Return the guest's name for the NIC of a side. A single NIC is connected to the nodes' network."""
        if self.private is None:
            return card_name(self.public, "private")
        return card_name(self.private if side == "private" else self.public, side)

    @property
    def services(self) -> tuple[str, ...]:
        """Return the services. Only some cases have floating addresses, whose programs take minutes to load."""
        return SERVICES if self.bonds or (not self.private and self.public in CARDS) else SERVICES[:3]

    @property
    def ports(self) -> tuple[tuple[Card, str], ...]:
        """Return the ports of the bond, each with its side."""
        return ((self.public, self.side), (SECOND_PORT, self.side)) if self.bonds else ()

    def interface(self, side: str) -> str:
        """Return the interface name that gale-lb is configured with for a side."""
        if side != self.side and (self.private or not self.side):
            return self.card(side)
        return f"{self.layer}{VLAN}" if self.layer else BOND

    def expected(self, linux: Version) -> str:
        """Return how gale should attach to the public interface. A bond supports native XDP if its NICs do."""
        native = self.public.native is not None and linux >= self.public.native and self.hook != "tc"
        stacked = self.layer if self.side == "public" or not self.private else ""
        if native and stacked in ("", "bond"):
            return "native"
        return "generic" if self.hook == "xdp" else "tc"

    def needs_replies_in_xdp(self, linux: Version) -> bool:
        """Return whether the replies must be forwarded in XDP. With stacked or mixed cards, either hook will do."""
        is_plain = not self.layer and not self.bonds and self.private in (None, self.public)
        return is_plain and self.expected(linux) == "native"


def card_name(card: Card, side: str) -> str:
    """Return the guest's name for one of the two NICs of a kind."""
    return f"{card.name}-{side[:3]}".replace("virtio-net", "virtio")


def cases() -> tuple[Case, ...]:
    """Return all cases. Stacked interfaces use virtio-net, and VLANs also a NIC that strips their tags."""
    same = [case for card in CARDS for case in (Case(card, card), Case(card, None))]
    virtio, e1000e = _BY_NAME["virtio-net"], _BY_NAME["e1000e"]
    mixed = [Case(virtio, e1000e), Case(e1000e, virtio)]
    stacks = [*((virtio, layer) for layer in LAYERS), (e1000e, "vlan")]
    layered = [Case(card, card, layer, side) for card, layer in stacks for side in ("private", "public")]
    modes = tuple(BOND_MODES)
    bonded = [
        Case(virtio, None, side="private", bonds=modes[:-3]),
        Case(virtio, virtio, side="public", hook="tc", bonds=modes[-3:]),
        Case(virtio, None, "vlan", "private", bonds=modes),
        Case(virtio, None, "bridge", "private", bonds=modes[-1:]),
        Case(virtio, virtio, "vlan", "private", bonds=modes[-2:]),
    ]
    # This one is last, because it leaves the NIC's receive offloads switched off.
    generic = Case(e1000e, e1000e, "vlan", "public", hook="xdp")
    return (*same, Case(E1000, None), *mixed, *layered, *bonded, generic)


def required_cards(chosen: Iterable[Case]) -> tuple[tuple[Card, str], ...]:
    """Return the NICs that a guest needs for these cases, each with the side that it is connected to."""
    cards = [
        end
        for case in chosen
        for end in (
            *(((case.public, "public"), (case.private, "private")) if case.private else ((case.public, "private"),)),
            *case.ports,
        )
    ]
    return tuple(dict.fromkeys(cards))


def configuration(case: Case, state: str) -> str:
    """Return an lb.toml with the services of a case."""
    keys = {"l2": 'mode = "l2"\n', "l3": 'mode = "l3"\n', "cookies": 'syn_cookies = "always"\n'}
    services = "".join(
        f'[[service]]\nname = "{name}"\nport = {PORT}\naddresses = ["{address(case, name)}"]\n{keys.get(name, "")}'
        f'more_nodes = ["node"]\n'  # On one arm, only agents that the file names may register.
        for name in case.services
    )
    if "floating" in case.services:
        public = [address(case, name) for name in ("floating", "cookies")]
        services += f"[[floating_address]]\npublic = {public}\nsource = ['{PRIVATE}.{SOURCE}']\n"
    hook = f'hook = "{case.hook}"\n' if case.hook else ""
    return f"""\
[private_interface]
net_interface_private = "{case.interface("private")}"
[public_interface]
net_interface_public = "{case.interface("public")}"
{hook}clients_port = false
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
    if case.bonds:
        lines += [f"ip link add {BOND} type bond miimon 100 xmit_hash_policy layer3+4", bond_setup(case, case.bonds[0])]
    for side, network in sides.items():
        name = case.interface(side)
        if side == case.side and case.layer:
            card = BOND if case.bonds else case.card(side)
            lines += [LAYERS[case.layer].format(card=card, name=name), f"ip link set {card} up"]
        lines += [f"ip addr add {network}.{GALE}/24 dev {name}", f"ip link set {name} up"]
    return "\n".join(lines) + "\n"


def bond_setup(case: Case, mode: str) -> str:
    """Return a shell command that changes the bond's mode. Linux allows that only while it is down and has no ports."""
    ports = [card_name(*port) for port in case.ports]
    changes = [
        *(f"{port} nomaster down" for port in ports),
        f"{BOND} down",
        f"{BOND} type bond fail_over_mac none",
        f"{BOND} type bond mode {BOND_MODES[mode]}",
        *(f"{port} master {BOND}" for port in ports),
        f"{BOND} up",
    ]
    return f"printf 'link set %s\\n' {shlex.join(changes)} | ip -batch -"


def teardown(case: Case) -> str:
    """Return shell commands that undo `setup` and remove gale-lb's state, after it has been detached."""
    cards = [card_name(card, side) for card, side in required_cards([case])]
    lines = ["rm -rf /run/gale*"]
    if case.layer:
        lines.append(f"ip link del {case.layer}{VLAN}")
    if case.bonds:
        lines.append(f"ip link del {BOND}")
    for card in cards:
        lines += [f"ip addr flush dev {card}", f"ip link set {card} down"]
    return "\n".join(lines) + "\n"


def address(case: Case, service: str) -> str:
    """Return the address at which clients reach a service."""
    last = {"floating": FLOATING, "cookies": COOKIES}.get(service, GALE)
    return SERVED.get(service, f"{PUBLIC if case.private else PRIVATE}.{last}")


@dataclass(frozen=True, slots=True)
class Row:
    """A Row is the result of one service at one stage of a case.

    `attachment` says how the programs attached to each interface, and `fault` what else has gone wrong.
    """

    case: Case
    linux: Version
    service: str
    attachment: str
    answered: int
    fault: str = ""

    @property
    def passed(self) -> bool:
        public = f"{self.case.interface('public')} {self.case.expected(self.linux)}"
        return self.answered == REQUESTS and public in self.attachment and not self.fault

    def __str__(self) -> str:
        result = f"{self.answered} of {REQUESTS} answered; {self.attachment}; {self.fault}".rstrip("; ")
        return f"{'passed' if self.passed else 'WRONG '}  {self.case.name} {self.service}: {result}"
