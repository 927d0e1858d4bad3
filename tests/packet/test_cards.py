"""Test gale on veths that imitate the drivers of real cards. `scripts/kernel-e2e cards` runs the emulated ones."""

import socket
import subprocess
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import replace

import pytest
from scapy.layers.inet import IP, TCP
from scapy.layers.l2 import Ether

from gale.core.config.service import Service
from gale.core.config.shared_config import FloatingAddress
from gale.core.forwarding.plan import SetNode
from gale.core.machine.cards import Card
from gale.core.machine.interface_checks import REDIRECTED
from gale.core.state.cluster_state import ClusterState
from gale.dataplane.host.setup import detach
from gale.dataplane.inspection.lost_frames import LossCounters, load_tracer
from gale.dataplane.next_hops import egress
from gale.dataplane.programs.pins import Pins
from gale.lb.machine import lost_frames
from gale.linux.bpf.test_run import run_program
from gale.linux.netlink import attach, cards, dumps
from gale.linux.netlink.client import NetlinkSocket
from gale.node.prepare import programs
from gale.runtime.clock import SystemClock
from tests.packet.headroom import SOUND, limit_headroom
from tests.packet.live import DNS, SETTINGS4, WEB, WEB_ON_NODES, exchange, loaded, reachable, started, with_private_card
from tests.packet.machine import NAMES, SITE, Machine
from tests.packet.network import CLIENT, PUBLIC, Network, eventually, namespace, one_arm, run
from tests.packet.restarts import assert_new_connections_work, continuous_traffic, restarted, until
from tests.packet.two_balancers import FLOATING, FOR_EVER_MS, SOURCE

pytestmark = pytest.mark.thorough("loads the programs many times")

AUTO = replace(SETTINGS4, hook="auto")
CLAIMS_REDIRECTS = {"accepts_redirects": True}


@pytest.fixture
def imitate(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Return a function that makes gale see a veth as a NIC with this driver, and with these further facts."""
    imitated = {}
    monkeypatch.setattr(
        cards, "Card", lambda name, *more, **facts: replace(Card(name, *more, **facts), **imitated.get(name, {}))
    )
    return lambda name, driver, **facts: imitated.update({name: {"kind": "", "driver": driver, **facts}})


@pytest.fixture
def resets(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, str]]:
    """Record each change of a card's XDP program: "first", "replaced" or "removed"."""
    changes, set_xdp = [], attach._set_xdp

    def recorded(index: int, descriptor: int, flags: int, present: int | None) -> None:
        set_xdp(index, descriptor, flags, present)
        change = "first" if present is None else "removed" if descriptor < 0 else "replaced"
        changes.append((socket.if_indextoname(index), change))

    monkeypatch.setattr(attach, "_set_xdp", recorded)
    return changes


@pytest.mark.parametrize("driver", ["mlx5_core", "mlx4_en"])
def test_one_card_needs_no_redirects(bpf: None, imitate: Callable[..., None], driver: str) -> None:
    """An empty map of links imitates a driver that loses every redirected frame."""
    imitate("arm", driver, queues=1, processors=64)
    settings = replace(AUTO, public_interface="arm", private_interface="arm")
    with one_arm() as net, closing(started(net, settings)) as dataplane:
        dataplane._program.maps["links"].delete(1)
        assert dataplane.attachments["arm"].startswith("native")
        assert dataplane.nodes.node_interfaces == {"arm": REDIRECTED}
        assert exchange(net, bytes(100_000))[1] == bytes(100_000)
        assert int(run("ip", "netns", "exec", net.balancer, "ethtool", "-S", "arm").split("xdp_tx:")[1].split()[0]) > 50


def test_a_card_with_too_few_queues_gets_tc_from_the_first_packet(net: Network, imitate: Callable[..., None]) -> None:
    imitate("private", "i40e", queues=4, processors=8, **CLAIMS_REDIRECTS)
    net.offload(net.node, "gro", "off")  # The card now loses redirected frames, although it claims to take them.
    with closing(loaded(net, SETTINGS4)) as dataplane:
        assert "i40e needs a queue for each of 8 processors" in dataplane.nodes.node_interfaces["private"]
        dataplane.attach()
        assert_new_connections_work(net)


def test_arp_replies_and_cookies_leave_a_card_on_which_xdp_tx_fails(net: Network) -> None:
    net.offload(net.client, "gro", "off")
    named = replace(SETTINGS4.listeners[0], address=FLOATING, port=443, server_names=("shop.test",))
    settings = replace(SETTINGS4, listeners=(named,), floating=(FloatingAddress((FLOATING,), (SOURCE,)),))
    with closing(started(net, settings)) as dataplane:
        dataplane.serve_address(0, FOR_EVER_MS)
        net.ip(net.client, "neighbour", "flush", "all")
        net.connect(443, address=FLOATING).close()
        counted = dataplane.verdicts()
        assert min(counted["address_answered"], counted["cookie_sent"]) > 0
        assert "its own replies leave through TC: public takes no frames" in dataplane.hook_reason


@pytest.mark.parametrize("driver", ["igc", "bnxt_en"])
def test_a_card_that_resets_for_each_program_gets_none(net: Network, imitate, resets, driver: str) -> None:
    for name in ("public", "private"):
        imitate(name, driver)
    dataplane = loaded(net, AUTO)
    dataplane.prepare_cards()
    dataplane.attach()
    with ExitStack() as stack, continuous_traffic(net, stack), closing(restarted(net, dataplane, AUTO)) as second:
        assert second.attachments["public"] == "tc"
    assert resets == []


@pytest.mark.parametrize(("driver", "mode"), [("igc", "generic"), ("ixgbevf", "generic"), ("igb", "native")])
def test_a_node_keeps_its_program_out_of_such_a_driver(net: Network, imitate, driver: str, mode: str) -> None:
    imitate("eth0", driver)
    with namespace(net.node):
        assert programs.attach(programs.loaded(programs.Contents("")), programs.DECAP, "eth0") == mode
        assert programs.detach(programs.DECAP, "eth0", clsact=False)


def test_links_are_reset_only_before_the_first_start_joins_raft(net: Network, imitate, resets, monkeypatch) -> None:
    monkeypatch.setattr(egress, "UNUSED_S", 0)
    imitate("public", "igb")
    imitate("private", "igb", accepts_redirects=None)
    dataplane = loaded(net, AUTO)
    assert resets == [], "a node must not cause a reset"
    dataplane.prepare_cards()
    assert resets == [("public", "first"), ("private", "first")]
    dataplane.attach()
    eventually(lambda: reachable(dataplane) and dataplane.nodes.node_interfaces == {"private": REDIRECTED})
    assert_new_connections_work(net)
    with closing(restarted(net, dataplane, AUTO)) as second:
        second.prepare_cards()
        second.nodes.tracker.clear(1)
        assert second.verify() == second.verify() == ()
        assert resets[2:] == [("public", "replaced")] * 2
        Pins("public").remove()  # A container's BPF file system disappears with it.
        detach("public", "private")
        assert [attach.xdp_program_id(name) for name in ("public", "private")] == [None, None]


def test_a_restart_under_traffic_attaches_nothing_to_the_private_card(net: Network, imitate, resets) -> None:
    first = started(net, SETTINGS4)
    imitate("private", "ixgbe", accepts_redirects=None)
    with closing(first), closing(loaded(net, SETTINGS4)) as second:
        second.prepare_cards()
        second.attach()
        assert "private needs an XDP program" in second.nodes.node_interfaces["private"]
        assert_new_connections_work(net)
    assert [name for name, _ in resets] == ["public", "public"]


def test_a_further_card_gets_its_program_only_before_the_first_programs_forward(net: Network, imitate, resets) -> None:
    for number, name in enumerate(("early", "late"), 2):
        net.add_link(name, (f"10.77.{number}.1",), net.node, name, (f"10.77.{number}.2",))
        imitate(name, "ixgbe", accepts_redirects=None)
    with closing(loaded(net, SETTINGS4)) as dataplane:
        dataplane.perform(SetNode(2, "10.77.2.2", ""))
        dataplane.attach()
        dataplane.perform(SetNode(3, "10.77.3.2", ""))
        eventually(lambda: reachable(dataplane))
        assert dataplane.nodes.node_interfaces["early"] == REDIRECTED
        assert "late needs an XDP program" in dataplane.nodes.node_interfaces["late"]
    assert resets == [("early", "first"), ("public", "first")]


def test_the_status_has_the_reason_why_the_private_card_refuses_a_program(net: Network, imitate) -> None:
    imitate("private", "igb", accepts_redirects=None)
    net.offload(net.node, "tso", "off")
    net.ip(net.node, "link", "set", "eth0", "mtu", "9000")
    with closing(loaded(net, SETTINGS4)) as dataplane:
        dataplane.prepare_cards()
        dataplane.attach()
        eventually(lambda: reachable(dataplane) and "MTU is too large" in dataplane.nodes.node_interfaces["private"])
        assert_new_connections_work(net)


def test_a_start_waits_for_a_link_that_it_has_reset(net: Network, stack: ExitStack) -> None:
    with egress.awaiting_links({"private"}):
        net.ip(net.node, "link", "set", "eth0", "down")
        later = ["ip", "netns", "exec", net.node, "sh", "-c", "sleep 0.5; ip link set eth0 up"]
        stack.enter_context(subprocess.Popen(later))
    assert "LOWER_UP" in net.ip(net.balancer, "link", "show", "private")


@pytest.fixture
async def machine(net: Network) -> AsyncIterator[Machine]:
    with ExitStack() as stack:
        yield Machine(net, stack)


class Watched:
    """Watched runs the feature LostFrames for a machine, whose client keeps sending datagrams."""

    def __init__(self, machine: Machine, size: int = 100) -> None:
        self._machine, self._datagram = machine, bytes(size)
        self._client = machine.stack.enter_context(machine.net.datagrams(machine.net.client, "0.0.0.0"))
        self.feature = lost_frames.LostFrames(machine.plane, SystemClock())
        machine.stack.callback(self.feature.close)

    async def until(self, condition: Callable[[], object]) -> None:
        def step() -> bool:
            for _ in range(20):
                self._client.sendto(self._datagram, (PUBLIC, DNS))
            self.feature.advance(ClusterState())
            self._machine.plane.refresh_neighbours()
            return bool(condition())

        await until(self._machine.plane, step)
        assert not list(self.feature.failures)

    @property
    def codes(self) -> list[str]:
        return [condition.code for condition in self.feature.conditions()]

    @property
    def path(self) -> str:
        return self._machine.plane.inspection.nodes.node_interfaces["private"]


async def test_an_unknown_driver_that_refuses_frames_gets_them_through_tc(net: Network, machine, imitate) -> None:
    imitate("private", "new", **CLAIMS_REDIRECTS)
    net.offload(net.node, "gro", "off")
    await machine.start(SITE, NAMES)
    watched = Watched(machine)
    assert watched.path == REDIRECTED
    await watched.until(lambda: watched.path != REDIRECTED)
    assert watched.path == "through TC: the driver of private has refused frames from XDP"
    assert (watched.codes, list(watched.feature._totals)) == (["fallback"], [("private", "refused")])
    machine.connect(WEB, WEB_ON_NODES)

    before = machine.plane.inspection
    machine.commit(SITE, NAMES, Service("shop", 443, 81, server_names=("shop.test",)))
    await until(machine.plane, lambda: machine.plane.inspection is not before)
    assert watched.path != REDIRECTED, "new programs must not lose frames again"

    net.offload(net.node, "gro", "on")
    for state in ("down", "up"):
        net.ip(net.node, "link", "set", "eth0", state)
    await watched.until(lambda: machine.plane.inspection.nodes.node_interfaces == {"private": REDIRECTED})
    assert watched.codes == []


GROWING = (
    Service("shop", 443, 81, server_names=("shop.test",)),
    Service("cookies", 82, 82, syn_cookies="always"),
    Service("header", 83, 83, proxy_protocol=True),
)


def knock(net: Network, port: int) -> None:
    """Begin a connection, and give it up at once."""
    with namespace(net.client), socket.socket() as client:
        client.settimeout(0.02)
        client.connect_ex((PUBLIC, port))


async def test_an_unknown_driver_without_headroom_is_left_for_tc(net: Network, machine, imitate, resets) -> None:
    imitate("public", "new")
    limit_headroom(net, net.client, "public", 0)
    machine.file = replace(machine.file, hook="auto")
    await machine.start(SITE, NAMES, *GROWING)
    assert machine.plane.inspection.attachments["public"] == "native"
    watched, assert_alive = Watched(machine), machine.connect(WEB, WEB_ON_NODES)
    await watched.until(lambda: knock(net, 82) or watched.codes)
    assert watched.codes == ["headroom"]
    await watched.until(lambda: machine.plane.inspection.attachments["public"] == "tc" and not watched.codes)
    assert machine.plane.inspection.hook_reason.startswith("the driver of public leaves XDP too little room")
    assert machine.plane.inspection.verdicts()["malformed"] == 0
    machine.connect(443, 81, "shop.test")
    machine.connect(82, 82)
    assert machine.plane.verify() == ()

    machine.plane.close()
    with closing(loaded(net, AUTO)) as restart:
        restart.prepare_cards()
        restart.attach()
        assert restart.attachments["public"] == "tc"
        assert_alive()
    assert [change for name, change in resets if name == "public"] == ["first", "removed"]


async def test_a_forced_hook_stays_although_the_card_has_no_headroom(net: Network, machine) -> None:
    limit_headroom(net, net.client, "public", 0)
    await machine.start(SITE, NAMES, *GROWING)
    watched = Watched(machine)
    await watched.until(lambda: knock(net, 82) or watched.codes)
    machine.plane.check_attachment()
    assert (watched.codes, machine.plane.settled, watched.path) == (["headroom"], True, REDIRECTED)


async def test_a_private_card_without_headroom_moves_only_the_replies(net: Network, machine, imitate) -> None:
    """Replies need their client's priority tag. Clients also make frames grow on the public card, which is sound."""
    imitate("public", "new", **CLAIMS_REDIRECTS)
    imitate("private", "new", program=True, **CLAIMS_REDIRECTS)
    limit_headroom(net, net.client, "public", SOUND, is_tagged=True)
    limit_headroom(with_private_card(net), net.node, "private", 0)
    machine.file = replace(machine.file, hook="auto")
    await machine.start(SITE, NAMES, *GROWING)
    dataplane, watched = machine.plane.inspection, Watched(machine)
    assert dataplane.replies.card == "private"
    with net.listen(WEB_ON_NODES):
        await watched.until(lambda: knock(net, WEB) or watched.codes)
    assert "replies pass through TC: the driver of private leaves XDP too little room" in dataplane.hook_reason
    refused, end_s = dataplane.verdicts()["no_headroom"], time.monotonic() + 3
    with net.listen(82), net.listen(83):
        await watched.until(lambda: [knock(net, port) for port in (WEB, 443, 82, 83)] and time.monotonic() > end_s)
    assert dataplane.verdicts()["proxy_sent"] > 0
    assert (dataplane.verdicts()["no_headroom"], watched.codes) == (refused, ["fallback"])
    assert machine.plane.inspection.attachments["public"] == "native"
    machine.connect(WEB, WEB_ON_NODES)


async def test_a_full_queue_is_reported_and_changes_nothing(net: Network, machine) -> None:
    """A veth takes only a part of a batch if a frame is too long for its other end, just as if its ring were full."""
    net.ip(net.node, "link", "set", "eth0", "mtu", "1280")
    await machine.start(SITE, NAMES)
    watched = Watched(machine, size=1400)
    await watched.feature._read_tracepoints()  # Frames that are lost before that count as dropped.
    await watched.until(lambda: watched.codes)
    assert (watched.codes, watched.path) == (["overload"], REDIRECTED)
    await watched.feature._read_statistics()
    assert list(watched.feature._totals) == [("private", "queue_full")], "no frame may be counted twice"


async def test_the_drops_of_a_qdisc_are_counted_in_tc(net: Network, machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lost_frames, "STATISTICS_MS", 1_000)
    run("tc", "-n", net.balancer, "qdisc", "add", "dev", "private", "root", "pfifo", "limit", "10")
    machine.file = replace(machine.file, hook="tc")
    await machine.start(SITE, NAMES)
    run("tc", "qdisc", "change", "dev", "private", "root", "pfifo", "limit", "0")
    watched = Watched(machine)
    await watched.until(lambda: watched.codes)
    assert (watched.codes, list(watched.feature._totals)) == (["overload"], [("private", "dropped")])


def test_losses_in_another_namespace_are_not_counted(net: Network, stack: ExitStack) -> None:
    counters = {}
    for name in (net.balancer, net.node):
        with namespace(name):
            counters[name] = stack.enter_context(closing(LossCounters()))
            counters[name].trace(load_tracer())
    stack.enter_context(closing(started(net, SETTINGS4)))
    net.offload(net.node, "gro", "off")
    client = stack.enter_context(net.datagrams(net.client, "0.0.0.0"))
    for _ in range(7):
        client.sendto(b"lost", (PUBLIC, DNS))
    lost = Counter()
    eventually(lambda: lost.update(counters[net.balancer].traced()) or lost == {("private", "refused"): 7})
    assert counters[net.node]._tracer.maps["lost_frames"].items() == []


def test_the_qdiscs_of_its_ports_count_for_a_bond(net: Network) -> None:
    """A bridge stands in for the bond, because not every kernel has those."""
    net.bridge("bond0", "public", (PUBLIC,))
    run("tc", "qdisc", "add", "dev", "public", "root", "pfifo", "limit", "0")
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as sender, closing(NetlinkSocket()) as kernel:
        for _ in range(100):
            with suppress(OSError):
                sender.sendto(bytes(60), ("public", 0))
        link = dumps.interface("bond0", kernel)
        bridge, bond = (cards.transmit_drops(kernel, {link.index: each}) for each in (link, replace(link, kind="bond")))
    assert bridge[link.index] < 100 <= bond[link.index]


def test_a_frame_from_a_port_of_a_shared_bond_is_left_to_tc_to_count(net: Network) -> None:
    """A test run arrives on lo, which is as different from the public interface as a bond's port is."""
    with closing(started(net, replace(SETTINGS4, private_interface="public"))) as dataplane:
        reply = (
            Ether(src=net.mac(net.client), dst=net.mac(net.balancer, "public"))
            / IP(src=CLIENT, dst=PUBLIC)
            / TCP(dport=20000, flags="A")
        )
        run_program(dataplane._program.public_fd, bytes(reply), repeat=1000)
        assert dataplane.verdicts()["no_service"] < 1000


@pytest.mark.parametrize("stripping", ["on", "off"])
def test_a_card_that_strips_the_tags_of_a_vlan_is_noticed(net: Network, imitate, monkeypatch, stripping: str) -> None:
    """The public veth stands in for a VLAN on the private card."""
    imitate("private", "igb")
    net.offload(net.balancer, "rxvlan", stripping, interface="private")
    read, below = dumps.interface, socket.if_nametoindex("private")
    monkeypatch.setattr(
        dumps,
        "interface",
        lambda name, kernel: (
            replace(read(name, kernel), vlan=7, below=below) if name == "public" else read(name, kernel)
        ),
    )
    assert [cards.outgoing_card(name).hides_vlan for name in ("public", "private")] == [stripping == "on", False]


def test_the_speed_of_a_link_is_read(net: Network) -> None:
    assert [cards.outgoing_card(name).speed for name in ("public", "lo")] == [10_000, 0]
