"""Test that gale runs before other people's TCX programs, and reports the filters that it cannot get in front of."""

import json
import os
import signal
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from itertools import count

import pytest

from gale.core.machine.filter_order import REORDERINGS_MAX, describe_obstacles
from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.hairpin.pair import DetourPair, VethPair
from gale.dataplane.host.filter_order import obstacles_to
from gale.dataplane.host.interface_lock import lock_interfaces
from gale.dataplane.host.setup import detach
from gale.dataplane.programs.pins import Pins
from gale.dataplane.settings import DataplaneSettings, Listener
from gale.linux.bpf import tcx
from gale.linux.netlink.tc_hook import TcHook
from tests.packet import needs
from tests.packet.live import SETTINGS4, exchange, started
from tests.packet.network import PRIVATE, PUBLIC, Network, run
from tests.packet.restarts import (
    OpenConnections,
    assert_new_connections_work,
    continuous_traffic,
    detach_with_unit_rights,
    restarted,
    start_with_unit_rights,
)
from tests.support.foreign_programs import ACCEPT, NAME, PASS_ON, ForeignProgram, hide_tcx
from tests.support.threads import repeating
from tests.support.waiting import until

pytestmark = [pytest.mark.thorough("it loads programs of its own"), pytest.mark.usefixtures("prompt_monitor")]

TC = replace(SETTINGS4, hook="tc")
INTERFACES = ("lo", "public", "private")
PAYLOAD = bytes(777)
FRAME_LENGTH = 14 + 20 + 8 + len(PAYLOAD)


def settle(dataplane: BpfDataplane) -> list[str]:
    """Poll until all filters have moved, and return the repairs. The last poll leaves no event unread."""
    repairs = list(dataplane.monitor.poll())
    while dataplane.monitor.order.is_moving or dataplane.monitor.last_result.repairs:
        repairs += dataplane.monitor.poll()
    return [*repairs, *dataplane.monitor.poll()]


def in_tcx(interface: str) -> tuple[int, ...]:
    programs = tcx.programs(socket.if_nametoindex(interface), "ingress")
    return programs.ids if programs else ()


def order(interface: str) -> list[str]:
    return [f"{entry.kind} {entry.name}".strip() for entry in TcHook(socket.if_nametoindex(interface)).filters()]


def send_to_host(net: Network, sender: str, address: str, number: int) -> None:
    """Send datagrams that are for the load balancer's own machine, and wait for each."""
    with net.datagrams(net.balancer, address) as host, net.datagrams(sender, "0.0.0.0") as other:
        for _ in range(number):
            other.sendto(PAYLOAD, host.getsockname())
            assert host.recv(1000) == PAYLOAD


@needs.TCX
@pytest.mark.parametrize("hook", ["tc", "xdp"])
def test_gale_precedes_a_program_that_was_there_before_and_passes_the_rest_on(net: Network, hook: str) -> None:
    with ForeignProgram(ACCEPT, FRAME_LENGTH) as other:
        other.link(*INTERFACES)
        with closing(started(net, replace(SETTINGS4, hook=hook))) as dataplane:
            assert exchange(net, b"hello") == (b"hello", b"hello", PRIVATE)
            with net.listen(8080), socket.create_connection((PUBLIC, 80), 5):  # This passes the filter on lo.
                pass
            for sender, address in ((net.client, PUBLIC), (net.node, PRIVATE), (net.balancer, PRIVATE)):
                send_to_host(net, sender, address, 10)
            assert other.packets == 30
            assert (settle(dataplane), dataplane.obstacles) == ([], ())
        detach("public", "private")
        assert [in_tcx(interface) for interface in INTERFACES] == [(other.id,)] * 3
        assert "clsact" not in run("tc", "qdisc")


@needs.TCX
def test_an_appended_program_or_an_earlier_filter_costs_no_packet(net: Network, stack: ExitStack) -> None:
    dataplane = stack.enter_context(closing(started(net, TC)))
    classic, appended = (stack.enter_context(ForeignProgram(ACCEPT, FRAME_LENGTH)) for _ in range(2))
    with continuous_traffic(net, stack):
        classic.add_filter("private", priority=1)
        send_to_host(net, net.node, PRIVATE, 10)
        appended.link(*INTERFACES)
        send_to_host(net, net.node, PRIVATE, 20)
        assert settle(dataplane) == []
    assert (classic.packets, appended.packets) == (10, 20)


@needs.TCX
def test_gale_precedes_a_program_that_comes_to_the_interface_of_a_pod(net: Network) -> None:
    def await_order(*expected: str) -> None:
        def wrong() -> str | None:
            dataplane.monitor.poll()
            return None if order("pod") == list(expected) else str(order("pod"))

        until(wrong, within_s=10, pause_s=0.05)

    with closing(started(net, TC)) as dataplane, ForeignProgram(ACCEPT) as other:
        run("ip", "link", "add", "pod", "up", "type", "veth", "peer", "name", "inside", "netns", net.client)
        await_order("bpf gale_hairpin:public")
        settle(dataplane)
        other.link("pod")
        await_order("tcx gale_hairpin:public", "tcx")
        assert in_tcx("pod")[1] == other.id


@needs.TCX
def test_a_program_that_is_put_in_front_is_overtaken(net: Network) -> None:
    pairs = VethPair("public"), DetourPair("public")
    everywhere = (*INTERFACES, *(end for pair in pairs for end in (pair.near, pair.far)))
    with closing(started(net, TC)) as dataplane, ForeignProgram(ACCEPT) as other:
        settle(dataplane)
        names = {interface: [line.split()[1] for line in order(interface)] for interface in everywhere}
        other.link(*everywhere, first=True)
        with pytest.raises((TimeoutError, ConnectionRefusedError)):
            net.connect(80, within_s=0.2)
        repairs = settle(dataplane)
        assert f"private: the TCX program '{NAME}' with ID {other.id} ran before the filter gale_private" in repairs
        assert len(repairs) == sum(map(len, names.values()))
        for interface in everywhere:
            assert order(interface) == [*(f"tcx {name}" for name in names[interface]), "tcx"]
        assert_new_connections_work(net)
        assert (dataplane.verify(), dataplane.obstacles) == ((), ())


@contextmanager
def counting_host_traffic(net: Network, dataplane: BpfDataplane) -> Iterator[None]:
    """Keep sending datagrams that gale counts and passes on, and check that each was counted exactly once."""
    before = dataplane.verdicts()["no_service"]
    with repeating(lambda: send_to_host(net, net.client, PUBLIC, 10)) as rounds:
        yield
    assert dataplane.verdicts()["no_service"] - before == 10 * len(rounds) > 100


@needs.TCX
@pytest.mark.parametrize("source", ["tcx", "cls_bpf"])
def test_during_a_move_each_packet_passes_gale_once(net: Network, source: str) -> None:
    with pytest.MonkeyPatch.context() as patch:
        if source == "cls_bpf":
            hide_tcx(patch)
        dataplane = started(net, TC)
    with ExitStack() as stack, closing(dataplane), ForeignProgram(PASS_ON) as other:
        with continuous_traffic(net, stack), counting_host_traffic(net, dataplane):
            for _ in range(REORDERINGS_MAX):
                other.unlink()
                other.link("public", "private", first=True)
                assert settle(dataplane)
        assert order("public") == ["tcx gale_public_tc", "tcx gale_handover", "tcx gale_reset", "tcx"]


@needs.TCX
def test_a_program_that_insists_on_being_first_is_named_and_left_there(net: Network) -> None:
    with closing(started(net, SETTINGS4)) as dataplane, ForeignProgram(PASS_ON) as other:
        for attempt in range(REORDERINGS_MAX + 2):
            other.unlink()
            other.link("private", first=True)
            assert bool(settle(dataplane)) == (attempt < REORDERINGS_MAX)
        assert in_tcx("private")[0] == other.id
        assert describe_obstacles(dataplane.obstacles) == [
            f"private: the TCX program '{NAME}' with ID {other.id} keeps moving in front of gale,"
            " and may hide packets from it"
        ]
        other.unlink()
        assert (settle(dataplane), dataplane.obstacles) == ([], ())


@pytest.mark.release
@needs.TCX
def test_a_takeover_from_cls_bpf_filters_loses_no_packet(net: Network) -> None:
    with pytest.MonkeyPatch.context() as patch:
        hide_tcx(patch)
        dataplane = started(net, TC)
    with ExitStack() as stack, continuous_traffic(net, stack):
        for _ in range(2):
            dataplane = restarted(net, dataplane, TC)
            assert settle(dataplane) == []
            assert order("public") == ["tcx gale_public_tc", "tcx gale_handover", "tcx gale_reset"]
    dataplane.close()


@pytest.mark.release
@needs.TCX
@pytest.mark.parametrize("changes", range(1, 5))
def test_gale_lb_may_be_killed_during_a_move(net: Network, changes: int) -> None:
    dataplane = started(net, TC)
    with ExitStack() as stack, ForeignProgram(PASS_ON) as other:
        connections = OpenConnections(net, stack, udp=False)
        other.link("public", first=True)
        if (child := os.fork()) == 0:
            change, made = tcx.ProgramList._change, count(1)

            def change_and_die(*arguments: object, **options: object) -> None:
                change(*arguments, **options)
                if next(made) == changes:
                    os.kill(os.getpid(), signal.SIGKILL)

            try:
                tcx.ProgramList._change = change_and_die
                dataplane.monitor.poll()
            finally:
                os._exit(1)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGKILL
        with continuous_traffic(net, stack):
            dataplane = stack.enter_context(closing(restarted(net, dataplane, TC)))
            settle(dataplane)
        connections.assert_alive()
        assert order("public") == ["tcx gale_public_tc", "tcx gale_handover", "tcx gale_reset", "tcx"]
        detach("public", "private")
        assert (in_tcx("public"), "clsact" in run("tc", "qdisc")) == ((other.id,), False)


@needs.TCX
def test_a_program_that_somebody_detaches_from_tcx_is_attached_again(net: Network) -> None:
    with closing(started(net, SETTINGS4)) as dataplane:
        settle(dataplane)
        before, programs = order("private"), tcx.programs(socket.if_nametoindex("private"), "ingress")
        programs.remove(programs.ids[0])
        assert settle(dataplane) == ["private: the filter gale_private was not attached"]
        assert order("private") == before
        assert run("tc", "filter", "show", "dev", "private", "ingress").count("tcx1/") == len(before)
        assert_new_connections_work(net)


@needs.TCX
def test_two_load_balancers_share_lo_without_overtaking_each_other(net: Network) -> None:
    net.add_link("second", ("203.0.113.1",), net.client, "eth1", ("203.0.113.7",))
    listeners = (Listener("web", "203.0.113.1", 80, "tcp", 8080),)
    settings = DataplaneSettings("second", "second", "203.0.113.1", None, listeners, SETTINGS4.slots, SETTINGS4.flows)
    with closing(started(net, SETTINGS4)) as first, closing(BpfDataplane(settings)) as second:
        with lock_interfaces("public"):
            second.attach()
        assert settle(first) == settle(second) == []
        with ForeignProgram(ACCEPT) as other:
            other.link("lo", first=True)
            assert [len(settle(dataplane)) for dataplane in (first, second, first, second)] == [1, 1, 0, 0]
            detach("second", "second")
            assert (settle(first), order("lo")) == ([], ["tcx gale_hairpin:public", "tcx"])
            with net.listen(8080):
                socket.create_connection((PUBLIC, 80), 5).close()


@pytest.mark.release
@needs.TCX
def test_the_units_capabilities_are_enough_for_what_happens_while_gale_lb_is_stopped(net: Network) -> None:
    Pins("public").create()
    start_with_unit_rights("tc")
    before = [order(interface) for interface in INTERFACES]
    run("tc", "qdisc", "del", "dev", "private", "clsact")  # The programs stay in TCX, but lose their labels.
    with ForeignProgram(ACCEPT) as other:
        other.link(*INTERFACES, first=True)
        repairs = start_with_unit_rights("tc")
        assert f"public: the TCX program with ID {other.id} ran before the filter gale_public_tc" in repairs
        assert [order(interface) for interface in INTERFACES] == [[*own, "tcx"] for own in before]
        assert_new_connections_work(net)
    run("tc", "qdisc", "del", "dev", "public", "clsact")
    detach_with_unit_rights()
    assert not any(map(in_tcx, INTERFACES))


@needs.TCX
def test_the_format_of_a_label(net: Network) -> None:
    """Later releases have to recognise these."""
    started(net, SETTINGS4).close()
    listed = json.loads(run("tc", "-json", "filter", "show", "dev", "private", "ingress"))
    labels = [entry for entry in listed if "options" in entry]
    assert [(entry["chain"], entry["pref"], entry["options"]["bpf_name"]) for entry in labels] == [
        (7070, 7070, "tcx1/gale_private"),
        (7070, 7072, "tcx1/gale_hairpin:public"),
    ]
    assert tuple(entry["options"]["prog"]["id"] for entry in labels) == in_tcx("private")


def test_without_tcx_a_filter_that_hides_packets_is_reported(net: Network, monkeypatch: pytest.MonkeyPatch) -> None:
    hide_tcx(monkeypatch)
    with closing(started(net, SETTINGS4)) as dataplane, ForeignProgram(ACCEPT, FRAME_LENGTH) as other:
        other.add_filter("private", priority=7073)
        send_to_host(net, net.node, PRIVATE, 10)
        assert (other.packets, settle(dataplane), dataplane.obstacles) == (10, [], ())
        assert_new_connections_work(net)

        other.add_filter("private", priority=1)
        with net.listen(8080), pytest.raises(TimeoutError):
            net.connect(80, within_s=0.2)
        assert settle(dataplane) == []
        assert describe_obstacles(dataplane.obstacles) == [
            f"private: the bpf filter '{NAME}' with priority 1 runs before gale's filters,"
            " and may hide packets from them"
        ]
        run("tc", "filter", "del", "dev", "private", "ingress", "priority", "1")
        assert (settle(dataplane), dataplane.obstacles) == ([], ())


MIRROR = "u32 match u32 0 0 action mirred egress mirror dev sink"
FILTERS = {
    "protocol all u32 match u32 0 0 classid 1:1": True,
    f"protocol ip {MIRROR} pipe": True,
    f"protocol ip {MIRROR} continue": False,
    f"protocol ip {MIRROR} pipe action mirred egress mirror dev sink continue": False,
    "protocol ip u32 match ip src 192.0.2.9 action mirred egress mirror dev sink drop": False,
    "protocol 0x88cc u32 match u32 0 0 classid 1:1": False,
    "protocol all chain 5 u32 match u32 0 0 classid 1:1": False,
}
"""This says for each filter whether it hides the nodes' replies from gale."""


def test_without_tcx_only_filters_that_can_hide_packets_are_reported(
    net: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    hide_tcx(monkeypatch)
    run("ip", "link", "add", "sink", "up", "type", "veth")
    with closing(started(net, SETTINGS4)) as dataplane, net.listen(8080):
        for text, hides in FILTERS.items():
            run("tc", "filter", "add", "dev", "private", "ingress", "priority", "5", *text.split())
            settle(dataplane)
            found = tuple(obstacles_to("private", socket.if_nametoindex("private"), "gale_hairpin"))
            assert (found, len(found)) == (dataplane.obstacles, hides), text
            with pytest.raises(TimeoutError) if hides else ExitStack():
                net.connect(80, within_s=0.3 if hides else 5).close()
            chain = ("chain", "5") if "chain" in text else ()
            run("tc", "filter", "del", "dev", "private", "ingress", "priority", "5", *chain)
