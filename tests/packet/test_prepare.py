"""Test gale-node's changes to its machine, with real packets between two namespaces (node_host.py)."""

import shlex
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from scapy.layers.inet import IP, TCP, UDP
from scapy.layers.inet6 import ICMPv6ND_NA, IPv6
from scapy.layers.l2 import ARP, Dot1Q, Ether
from scapy.packet import Packet

from gale.dataplane.encoding.packets import solicitation
from gale.errors import HostError
from gale.linux.host.plan import HostChange
from gale.node.prepare.configurator import NodeConfigurator
from gale.node.prepare.preparer import Preparer, Readiness
from gale.node.prepare.programs import CLAMP, Attached
from gale.node.prepare.requirements import ARP_IGNORE, LoadBalancerConfig, OfferedService
from gale.node.prepare.undo_log import UndoFile, exclusive_lock
from tests.packet import needs
from tests.packet.attached import attach_foreign_xdp
from tests.packet.balancer import mac
from tests.packet.network import namespace, raw_socket
from tests.packet.node_host import CLIENT, CLIENT6, LB, LB6, MAC_CLIENT, NODE, NODE6, UNKNOWN_HOST, Net, machine
from tests.support.foreign_programs import ACCEPT, ForeignProgram
from tests.support.timeouts import WAIT_S

VIP, VIP6, PORT = "10.0.0.80", "fd00::80", 20080
NAME = "10.0.0.2:7070"
NATIVE, GENERIC = 1, 2  # These are the numbers that `ip link` gives the XDP modes.
Configs = dict[str, LoadBalancerConfig]

pytestmark = pytest.mark.thorough("each test builds a network")


@pytest.fixture(autouse=True)
def net() -> Iterator[Net]:
    """Every test runs in the node's namespace."""
    with machine() as net, namespace(net.node):
        yield net


def configs(*offers: OfferedService) -> Configs:
    return {NAME: LoadBalancerConfig(offers, (LB, LB6))}


L2 = configs(OfferedService("web", (VIP, VIP6), "l2"))
L3 = configs(OfferedService("web", (VIP, VIP6), "l3"))


def preparer(folder: Path, load_balancers: int = 1) -> Preparer:
    return Preparer(UndoFile(folder), load_balancers)


@contextmanager
def restored_afterwards(net: Net, folder: Path) -> Iterator[Preparer]:
    """Yield a preparer. Then check that it leaves the machine as it is now, and that no undo log remains."""
    before, instance = net.machine(), preparer(folder)
    yield instance
    assert instance.undo()
    assert net.machine() == before
    assert list(folder.iterdir()) == []


def answered(net: Net, address: str) -> bool:
    """Return whether the node answers an ARP request or a solicitation for an address.

    A second request is for the node's own address. Its reply comes last, and ends the wait.
    """
    sender, own = (LB6, NODE6) if ":" in address else (LB, NODE)
    with raw_socket(net.outside) as wire:
        for target in (address, own):
            wire.send(solicitation(mac(net.mac_outside), b"", sender, target))
        while True:
            frame = Ether(wire.recv(2048))
            announced = frame[ARP].psrc if ARP in frame and frame[ARP].op == 2 else None
            announced = frame[ICMPv6ND_NA].tgt if ICMPv6ND_NA in frame else announced
            if announced in (address, own):
                return bool(announced == address)


@pytest.mark.parametrize("address", [VIP, VIP6])
def test_no_request_for_the_services_address_is_answered(net: Net, tmp_path: Path, address: str) -> None:
    preparer(tmp_path).prepare(L2)
    assert address in net.inside("ip", "address", "show", "lo")
    assert not answered(net, address)


def test_without_the_settings_it_would_be_answered(net: Net) -> None:
    """This shows that the test above can fail."""
    net.inside("ip", "address", "add", f"{VIP}/32", "dev", "lo")
    assert answered(net, VIP)


def test_no_arp_request_names_the_services_address(net: Net, tmp_path: Path) -> None:
    """A neighbour would learn from such a request that the address is on this node."""
    preparer(tmp_path).prepare(L2)
    with raw_socket(net.outside) as wire, socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as service:
        service.bind((VIP, PORT))
        service.sendto(b"x", (UNKNOWN_HOST, PORT))
        while True:
            frame = Ether(wire.recv(2048))
            if ARP in frame and frame[ARP].pdst == UNKNOWN_HOST:
                assert frame[ARP].psrc == NODE
                return


def test_nothing_else_is_sent_from_the_services_address(net: Net, tmp_path: Path) -> None:
    preparer(tmp_path).prepare(L2)
    for family, target, own in ((socket.AF_INET, LB, NODE), (socket.AF_INET6, LB6, NODE6)):
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((target, PORT))
            assert probe.getsockname()[0] == own
    net.inside("ip", "address", "del", f"{NODE6}/64", "dev", "eth0")
    with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as probe, pytest.raises(OSError, match="unreachable"):
        probe.connect((LB6, PORT))


def service(address: str) -> socket.socket:
    listening = socket.create_server((address, PORT), family=socket.AF_INET6 if ":" in address else socket.AF_INET)
    listening.settimeout(WAIT_S)
    return listening


def next_reply(wire: socket.socket) -> Packet:
    """Return the next TCP segment from the service."""
    while True:
        frame = Ether(wire.recv(2048))
        if TCP in frame and frame[TCP].sport == PORT:
            return frame


def outer(version: int, source: str = "") -> Packet:
    return IP(src=source or LB, dst=NODE, flags="DF") if version == 4 else IPv6(src=source or LB6, dst=NODE6)


def inner(version: int) -> Packet:
    return IP(src=CLIENT, dst=VIP) if version == 4 else IPv6(src=CLIENT6, dst=VIP6)


@pytest.mark.parametrize(("outside", "inside", "segment"), [(4, 4, 1440), (4, 6, 1420), (6, 4, 1420), (6, 6, 1400)])
def test_a_tunnel_reaches_a_server(net: Net, tmp_path: Path, outside: int, inside: int, segment: int) -> None:
    outcome = preparer(tmp_path).prepare(configs(OfferedService("web", (VIP, VIP6), "l3", outside)))
    assert outcome.reasons == {NAME: ""}
    frame = Ether(dst=net.mac, src=net.mac_outside) / outer(outside) / inner(inside)
    with service(VIP if inside == 4 else VIP6) as listening, raw_socket(net.outside) as wire:
        wire.send(bytes(frame / TCP(sport=30001, dport=PORT, flags="S", seq=1000, options=[("MSS", 1460)])))
        syn_ack = next_reply(wire)
        assert syn_ack[Ether].dst == MAC_CLIENT
        assert syn_ack.sprintf("%TCP.flags%") == "SA"
        assert dict(syn_ack[TCP].options)["MSS"] == segment
        assert checksum_holds(syn_ack)
        going_on = TCP(sport=30001, dport=PORT, flags="PA", seq=1001, ack=syn_ack[TCP].seq + 1)
        wire.send(bytes(frame / going_on / b"hello"))
        served, (peer, *_) = listening.accept()
        with served:
            served.settimeout(WAIT_S)
            assert served.recv(100) == b"hello"
            assert peer == (CLIENT if inside == 4 else CLIENT6)


def checksum_holds(frame: Packet) -> bool:
    """Return whether the TCP checksum is right. It is complete on the link, because the node's offload is off."""
    again = frame.copy()
    del again[TCP].chksum
    return bool(Ether(bytes(again))[TCP].chksum == frame[TCP].chksum)


def reaches(net: Net, link_header: Packet, tags: int = 0) -> int:
    """Send a tunnelled SYN and return the MSS of the reply, which must have `tags` VLAN tags."""
    with service(VIP), raw_socket(net.outside) as wire:
        wire.send(bytes(link_header / outer(4) / inner(4) / TCP(sport=30001, dport=PORT, flags="S")))
        reply = next_reply(wire)
        assert reply.haslayer(Dot1Q) == tags
        return int(dict(reply[TCP].options)["MSS"])


@needs.TCX
@pytest.mark.parametrize("when", ["before", "appended", "in front"])
def test_the_mss_is_clamped_beside_another_tcx_program(net: Net, tmp_path: Path, when: str) -> None:
    before = net.machine()
    with ForeignProgram(ACCEPT) as other:
        if when != "before":
            preparer(tmp_path).prepare(L3)
        other.link("eth0", first=when == "in front", direction="egress")
        instance = preparer(tmp_path)
        if when != "appended":
            assert instance.prepare(L3).reasons == {NAME: ""}
        assert reaches(net, Ether(dst=net.mac, src=net.mac_outside)) == 1440
        assert other.packets
    assert instance.undo()
    assert net.machine() == before


def test_generic_xdp_is_used_if_the_driver_has_no_native_xdp(net: Net, tmp_path: Path) -> None:
    """A bridge has no native XDP."""
    net.inside("ip", "link", "add", "bridge", "type", "bridge")
    net.inside("ip", "link", "set", "eth0", "master", "bridge")
    net.move_to("bridge")
    bridge_mac = net.inside("ip", "-br", "link", "show", "bridge").split()[2]
    with restored_afterwards(net, tmp_path) as instance:
        assert instance.prepare(L3).reasons == {NAME: ""}
        assert dict(net.programs())["bridge"] == GENERIC
        assert reaches(net, Ether(dst=bridge_mac, src=net.mac_outside)) == 1440


def test_a_vlans_frames_are_seen_by_the_device_below(net: Net, tmp_path: Path) -> None:
    try:
        net.inside("ip", "link", "add", "link", "eth0", "name", "eth0.7", "type", "vlan", "id", "7")
    except subprocess.CalledProcessError as error:
        pytest.skip(f"this kernel has no VLAN devices: {error.stderr.strip()}")
    net.inside("ip", "link", "set", "eth0.7", "mtu", "1400")
    net.move_to("eth0.7")
    with restored_afterwards(net, tmp_path) as instance:
        assert instance.prepare(L3) == Readiness({NAME: ""}, NODE6)
        assert dict(net.programs()) == {"lo": None, "eth0": NATIVE, "eth0.7": None}
        assert reaches(net, Ether(dst=net.mac, src=net.mac_outside) / Dot1Q(vlan=7), tags=1) == 1340


def test_only_load_balancers_may_tunnel(net: Net, tmp_path: Path) -> None:
    instance = preparer(tmp_path)
    assert instance.counted() == {}
    instance.prepare(L3)
    with service(VIP), raw_socket(net.outside) as wire:
        for port, source in ((30001, UNKNOWN_HOST), (30002, LB)):
            syn = inner(4) / TCP(sport=port, dport=PORT, flags="S")
            wire.send(bytes(Ether(dst=net.mac, src=net.mac_outside) / outer(4, source) / syn))
        assert next_reply(wire)[TCP].dport == 30002
    counted = {verdict: packets for (verdict, _), packets in instance.counted().items() if packets}
    assert counted.pop("clamped") >= 1  # The server may retransmit its SYN-ACK.
    assert counted == {"decapsulated": 1, "not_a_load_balancer": 1}


def test_strict_reverse_path_filtering_is_loosened(net: Net, tmp_path: Path) -> None:
    """The route back to the client uses another interface than the one that faces the load balancers."""
    net.inside("ip", "link", "add", "eth1", "type", "veth", "peer", "name", "eth2")
    net.inside("ip", "link", "set", "eth1", "up")
    net.inside("ip", "link", "set", "eth2", "up")
    net.inside("ip", "route", "add", "198.51.100.0/24", "dev", "eth1")
    net.inside("sysctl", "-w", "net.ipv4.conf.eth0.rp_filter=1")
    with restored_afterwards(net, tmp_path) as instance:
        instance.prepare(L2)
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp, raw_socket(net.outside) as wire:
            udp.settimeout(WAIT_S)
            udp.bind((VIP, PORT))
            wire.send(bytes(Ether(dst=net.mac) / IP(src="198.51.100.7", dst=VIP) / UDP(sport=1, dport=PORT) / b"hello"))
            assert udp.recvfrom(100) == (b"hello", ("198.51.100.7", 1))


FOREIGN_QDISC = "tc qdisc add dev eth0 clsact"
EXISTING = {
    "nothing": (),
    "an empty qdisc": (FOREIGN_QDISC,),
    "one of each kind": (
        f"ip address add {VIP}/32 dev lo",
        "sysctl -w net.ipv4.conf.all.arp_ignore=2 net.ipv4.conf.all.arp_announce=1",
        FOREIGN_QDISC,
        "tc filter add dev eth0 egress prio 9 bpf bytecode '1,6 0 0 0,'",
    ),
}


@pytest.mark.parametrize("what", [L2, L3], ids=["l2", "l3"])
@pytest.mark.parametrize("existing", EXISTING)
def test_everything_is_restored_and_what_existed_stays(net: Net, tmp_path: Path, what: Configs, existing: str) -> None:
    for command in EXISTING[existing]:
        net.inside(*shlex.split(command))
    before = net.machine()
    with restored_afterwards(net, tmp_path) as instance:
        assert instance.prepare(what) == Readiness({NAME: ""}, NODE6)
        assert net.machine() != before


class Killed(BaseException):
    """Killed stands for `kill -9`, after which nothing is cleaned up."""


@pytest.mark.release
@pytest.mark.parametrize("done", [False, True])
@pytest.mark.parametrize("at", range(6))
def test_killed_at_any_change_it_can_be_undone(
    net: Net, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, at: int, done: bool
) -> None:
    """gale-node is killed just before or just after a change. The undo log is always written first."""
    before, make, made = net.machine(), NodeConfigurator.make, 0

    def or_die(self: NodeConfigurator, change: HostChange, again: bool) -> None:
        nonlocal made
        if made == at and not done:
            raise Killed
        make(self, change, again)
        if made == at:
            raise Killed
        made += 1

    monkeypatch.setattr(NodeConfigurator, "make", or_die)
    with pytest.raises(Killed):
        preparer(tmp_path).prepare(L3)
    assert preparer(tmp_path).undo()
    assert net.machine() == before
    assert list(tmp_path.iterdir()) == []


def test_a_successor_waits_for_all_load_balancers_before_it_undoes_anything(net: Net, tmp_path: Path) -> None:
    preparer(tmp_path).prepare(L3)
    prepared = net.machine()
    second = preparer(tmp_path, load_balancers=2)
    second.prepare({"10.0.0.3:7070": LoadBalancerConfig((), ("10.0.0.3",))})
    assert net.machine() == prepared
    second.prepare({"10.0.0.3:7070": LoadBalancerConfig((), ("10.0.0.3",)), NAME: LoadBalancerConfig((), (LB,))})
    assert VIP not in net.inside("ip", "address")


def test_changes_that_others_remove_are_made_again(net: Net, tmp_path: Path) -> None:
    instance = preparer(tmp_path)
    instance.prepare(L3)
    prepared = net.machine()
    net.inside("ip", "address", "del", f"{VIP}/32", "dev", "lo")
    net.inside("ip", "link", "set", "eth0", "xdp", "off")
    net.inside("tc", "qdisc", "del", "dev", "eth0", "clsact")
    net.inside("sysctl", "-w", f"{ARP_IGNORE.replace('/', '.')}=0")
    assert instance.prepare(L3).reasons == {NAME: ""}
    assert net.machine() == prepared


def test_an_ingress_qdisc_is_not_taken_for_clsact(net: Net, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """An ingress qdisc accepts the filter but never runs it. gale-node logs once that it cannot clamp, and serves."""
    net.inside("tc", "qdisc", "add", "dev", "eth0", "ingress")
    instance = preparer(tmp_path)
    for _ in range(2):
        assert instance.prepare(L3).reasons == {NAME: ""}
    assert not any(isinstance(change, Attached) and change.program == CLAMP for change in instance.done)
    assert capsys.readouterr().out.count("tc qdisc del dev eth0 ingress; tc qdisc add dev eth0 clsact") == 1
    net.inside("tc", "qdisc", "del", "dev", "eth0", "ingress")
    assert instance.prepare(L3).reasons == {NAME: ""}
    assert "gale_clamp" in net.inside("tc", "filter", "show", "dev", "eth0", "egress")
    assert instance.undo()


def test_an_interface_that_disappears_during_preparation_is_no_error(
    net: Net, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This happens to the interface of a container that had a route."""
    net.inside("ip", "link", "add", "short", "type", "veth", "peer", "name", "lived")
    net.inside("ip", "address", "add", "10.9.0.1/24", "dev", "short")
    net.inside("ip", "link", "set", "short", "up")
    instance, make = preparer(tmp_path), NodeConfigurator.make

    def gone(configurator: NodeConfigurator, change: HostChange, again: bool) -> None:
        if isinstance(change, Attached) and change.interface == "short":
            net.inside("ip", "link", "del", "short")
        make(configurator, change, again)

    monkeypatch.setattr(NodeConfigurator, "make", gone)
    assert instance.prepare(L3).reasons == {NAME: ""}
    assert "short" not in [change.interface for change in instance.done if isinstance(change, Attached)]


def test_another_xdp_program_is_not_touched(net: Net, tmp_path: Path) -> None:
    attach_foreign_xdp("eth0")
    with restored_afterwards(net, tmp_path) as instance:
        assert "another XDP program" in instance.prepare(L3).reasons[NAME]


def test_one_load_balancers_impossible_request_does_not_affect_another(tmp_path: Path) -> None:
    instance = preparer(tmp_path, load_balancers=2)
    outcome = instance.prepare({**L2, "odd": LoadBalancerConfig((OfferedService("web", (NODE,), "l2"),), (LB,))})
    assert outcome.reasons[NAME] == ""
    assert "is on eth0, which answers ARP for it" in outcome.reasons["odd"]


def test_where_ipv6_is_off_the_rest_is_done_and_the_reason_is_reported(net: Net, tmp_path: Path) -> None:
    net.inside("sysctl", "-w", "net.ipv6.conf.lo.disable_ipv6=1")
    before = net.machine()
    instance = preparer(tmp_path)
    assert "IPv6 is off on lo" in instance.prepare(L2).reasons[NAME]
    assert VIP in net.inside("ip", "address", "show", "lo")
    net.inside("sysctl", "-w", "net.ipv6.conf.lo.disable_ipv6=0")
    assert instance.prepare(L2).reasons[NAME] == ""
    assert instance.undo()
    net.inside("sysctl", "-w", "net.ipv6.conf.lo.disable_ipv6=1")
    assert net.machine() == before


def test_an_interface_that_goes_away_takes_its_changes_with_it(net: Net, tmp_path: Path) -> None:
    instance = preparer(tmp_path)
    instance.prepare(L3)
    net.inside("ip", "link", "del", "eth0")
    assert "no route to" in instance.prepare(L3).reasons[NAME]
    assert instance.undo()
    assert list(tmp_path.iterdir()) == []


def test_for_l4_nothing_is_changed_nor_remembered(net: Net, tmp_path: Path) -> None:
    before = net.machine()
    instance = preparer(tmp_path)
    assert instance.prepare(configs(OfferedService("web", (VIP,), "l4"))) == Readiness({NAME: ""}, NODE6)
    assert net.machine() == before
    assert list(tmp_path.iterdir()) == []
    with exclusive_lock():
        pass


def test_one_gale_node_at_a_time(tmp_path: Path) -> None:
    first = preparer(tmp_path)
    first.prepare(L2)
    second = preparer(tmp_path)
    assert "another gale-node" in second.prepare(L2).reasons[NAME]
    with pytest.raises(HostError, match="another gale-node"):
        preparer(tmp_path).undo()


def test_the_undo_log_belongs_to_one_network_namespace_and_one_boot(net: Net, tmp_path: Path) -> None:
    preparer(tmp_path).prepare(L2)
    (file,) = tmp_path.iterdir()
    with namespace(net.outside):
        assert UndoFile(tmp_path).read() == ()
    assert len(UndoFile(tmp_path).read()) > 3
    file.write_text(file.read_text().replace('"boot":"', '"boot":"0'))
    assert UndoFile(tmp_path).read() == ()
    file.write_text("{")
    with pytest.raises(HostError, match="cannot be read"):
        UndoFile(tmp_path).read()
