"""Test that a start takes over the running programs' flows: across builds and settings, and if killed at any step."""

import json
import os
import shutil
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from gale.core.forwarding.plan import SetSlots
from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.encoding.jiffies import age
from gale.dataplane.hairpin.pair import VethPair
from gale.dataplane.host.interface_lock import lock_interfaces
from gale.dataplane.host.setup import detach
from gale.dataplane.programs.pins import REUSED_MAPS, Pins, PreviousInstance
from gale.dataplane.programs.program import PRIVATE_PROGRAM, PUBLIC_PROGRAM
from gale.dataplane.replacing.state import Need
from gale.dataplane.settings import Listener
from gale.errors import DataplaneError
from gale.linux.bpf import compiler, jiffies
from gale.linux.bpf.headers import BPF_DIRECTORY, verdicts
from gale.linux.bpf.syscall import map_info, pin, pinned, program_info
from gale.linux.netlink import attach
from tests.packet.attached import attach_foreign_xdp, detach_filter, xdp_program
from tests.packet.live import SETTINGS, SETTINGS4, SLOTS, WEB, WEB_ON_NODES, loaded, started
from tests.packet.network import PUBLIC, PUBLIC6, UNIT_RIGHTS, Network, namespace, one_arm, run
from tests.packet.restarts import (
    OpenConnections,
    assert_new_connections_work,
    ids,
    killed_at,
    restarted,
    start_of,
    swap_fields,
)

pytestmark = [pytest.mark.thorough("many programs"), pytest.mark.timeout(240)]


def find_previous() -> PreviousInstance:
    old = Pins("public").find()
    assert old is not None
    return old


def remove_programs() -> None:
    attach.detach_xdp("public", PUBLIC_PROGRAM)
    detach_filter("private", PRIVATE_PROGRAM)


# Restarts


@pytest.mark.release("CI kills a start at every step")
def test_flows_outlive_gale_lb(net: Network, stack: ExitStack) -> None:
    """Flows and listener numbers survive a restart.

    They also survive if no program is attached any more, as after a driver reload. The maps are then found by their
    pins. If those are removed too, the running gale-lb restores both.
    """
    first = started(net, SETTINGS)
    connections = OpenConnections(net, stack, [PUBLIC, PUBLIC6])
    start_of(first).program.maps["globals"].field("udp_habits")[7] = 7
    second = loaded(net, SETTINGS)
    connections.assert_alive()
    assert_new_connections_work(net)
    second.attach()
    assert start_of(second).program.maps["globals"].field("udp_habits")[7] == 7, "a UDP server's habits stay known"
    assert attach.filters("private", PRIVATE_PROGRAM) == [
        program_info(start_of(second).program.fds[PRIVATE_PROGRAM]).id
    ]
    assert second.verify() == ()
    assert start_of(second).program.adopted == set(REUSED_MAPS)
    assert start_of(second).maps.directory.entries == start_of(first).maps.directory.entries
    assert ids(find_previous(), "nodes", "directory") == ids(start_of(second), "nodes", "directory")
    connections.assert_alive()
    assert_new_connections_work(net)

    remove_programs()
    third = restarted(net, second, SETTINGS)
    assert ids(start_of(third), "flows", "returns") == ids(start_of(first), "flows", "returns")
    connections.assert_alive()

    remove_programs()
    shutil.rmtree(Pins("public").folder / "maps")
    assert [line.split(": ", 1)[1] for line in third.verify()] == [
        "gale's XDP program was not attached",
        "the filter gale_private was not attached",
        "other maps than those in use were pinned there",
    ]
    assert third.verify() == ()
    connections.assert_alive()
    first.close()
    third.close()


def test_a_start_may_be_killed_at_every_step(net: Network, stack: ExitStack) -> None:
    first = started(net, SETTINGS4)
    connections = OpenConnections(net, stack)
    second = loaded(net, SETTINGS4)
    tables = ids(start_of(first), "flows", "returns")
    for steps in range(len(start_of(second).steps()) + 1):
        killed_at(start_of(second), steps)
        connections.assert_alive()
        assert_new_connections_work(net)
        assert ids(find_previous(), "flows", "returns") == tables, f"after {steps} steps"
    second.close()
    killed_at(start_of(second), 4)
    third = restarted(net, first, SETTINGS4)
    connections.assert_alive()
    assert third.verify() == ()
    assert len(attach.filters("private", PRIVATE_PROGRAM)) == 1
    resets = {f"tc_{kind}_{b'public'.hex()}" for kind in ("gale_reset", "clsact")}
    names = {entry.name for entry in Pins("public").folder.iterdir() if not entry.name.startswith("setting_")}
    pair = VethPair("public")
    filters = [(name, pair.far) for name in ("clsact", "gale_far_end", "gale_far_handover", "gale_far_answers")]
    filters += [("gale_hairpin", name) for name in ("lo", "private", pair.near)]
    filters += [("clsact", name) for name in ("lo", pair.near)]
    hairpin = {f"tc_{kind}_{interface.encode().hex()}" for kind, interface in filters}
    assert names == {"maps", "filter", "clsact", "accept_local", "local_mtu_0a000001", *resets, *hairpin}
    third.close()


def find_unprivileged() -> dict[str, Any]:
    """Return what a process with the unit's capabilities finds. Without CAP_SYS_ADMIN, it can open nothing by ID."""
    script = (
        "import json; from tests.packet.attached import xdp_program; from gale.dataplane.programs.pins import Pins;"
        "from gale.linux.bpf.syscall import map_info; old = Pins('public').find();"
        "maps = {name: map_info(table.fd).id for name, table in old.maps.items()} if old else {};"
        "print(json.dumps({'program': xdp_program('public'), 'maps': maps}))"
    )
    output = run(*UNIT_RIGHTS, sys.executable, "-c", script)
    return dict(json.loads(output))


def test_the_running_maps_are_found_without_cap_sys_admin(net: Network, stack: ExitStack) -> None:
    """This holds wherever the previous start was killed, even while the pins belong to two different starts."""
    first = started(net, SETTINGS4)
    second = loaded(net, SETTINGS4)
    steps = len(start_of(second).steps())
    for taken in (0, 1, 4, 7, steps):
        killed_at(start_of(second), taken)
        found_now, forwarding = find_unprivileged(), find_previous()
        assert found_now["program"] == PUBLIC_PROGRAM
        assert found_now["maps"] == {name: map_info(bpf_map.fd).id for name, bpf_map in forwarding.maps.items()}
    shutil.rmtree(Pins("public").folder)
    assert find_unprivileged() == {"program": "", "maps": {}}
    first.close()


def assert_pins_are_ignored_elsewhere(net: Network) -> None:
    """Check that pins are ignored in another namespace. Their folder is named after an inode number, which may be
    reused.
    """
    folder = Pins("public").folder
    with namespace(net.node):
        elsewhere = Pins("eth0")
    shutil.copytree(folder, elsewhere.folder, copy_function=_pin_again, symlinks=True)
    try:
        with namespace(net.node):
            assert elsewhere.find() is None
    finally:
        shutil.rmtree(elsewhere.folder)


def _pin_again(source: str, target: str) -> None:
    descriptor = pinned(source)
    pin(descriptor, target)
    os.close(descriptor)


@pytest.mark.release
def test_slots_that_move_while_there_is_no_gale_lb(net: Network) -> None:
    """The slots are compared with those that the previous start left, whatever numbers their services had."""
    near = Listener("near", PUBLIC, 81, "tcp", 81, "l2")
    first = started(net, replace(SETTINGS4, listeners=(*SETTINGS4.listeners, near)))
    first.perform(SetSlots("near", b"\1\0" * SLOTS))
    dataplane, settings = first, replace(SETTINGS4, listeners=(near, *SETTINGS4.listeners))
    for owner, moved in ((1, 0), (2, SLOTS), (2, SLOTS)):
        dataplane = restarted(net, dataplane, settings)
        tables = start_of(dataplane).maps.slots.tables
        dataplane.perform(SetSlots("near", bytes((owner, 0)) * SLOTS))
        dataplane.perform(SetSlots("web", bytes((owner, 0)) * SLOTS))
        assert dataplane.verify() == ()
        assert len(tables["near"].moved) == moved
        assert not tables["web"].moved, "l4 has flow tables, so its slots need no flags"
        assert ids(start_of(dataplane), "strays") == ids(start_of(first), "strays")
    assert tables["near"].last_loss_age(1, jiffies.now()) is not None
    dataplane.close()


@pytest.mark.parametrize(
    "in_place", [pytest.param(False, marks=pytest.mark.release), True], ids=["from the file", "from the log"]
)
def test_learning_begins_at_the_swap_however_long_the_start_takes(net: Network, in_place: bool) -> None:
    """The previous programs know of neither the new mode nor the moved slots, so they pin no connections."""
    near = Listener("near", PUBLIC, 81, "tcp", 81, "l2")
    before = replace(SETTINGS4, listeners=(*SETTINGS4.listeners, near), learning_s=0.1)
    after = replace(before, listeners=(*SETTINGS4.listeners, replace(near, mode="l4")))
    first = started(net, before)
    first.perform(SetSlots("near", b"\1\0" * SLOTS))
    first.close()
    second = BpfDataplane(before if in_place else after)
    assert second.update_services(after) is Need.NOTHING
    second.perform(SetSlots("near", b"\2\0" * SLOTS))
    time.sleep(2 * before.learning_s)
    for _ in range(10):  # Each call runs one step of the background work.
        second.refresh_neighbours()
    swapped = jiffies.now()
    second.attach()
    maps, now = start_of(second).maps, jiffies.now()
    second.close()
    (listener,) = (entry for entry in maps.directory.entries.values() if entry.served and entry.key == near.key)
    assert listener.previous
    assert age(listener.changed, now) <= age(swapped, now)
    assert len(maps.slots.tables["near"].moved) == SLOTS
    assert maps.slots.tables["near"].last_loss_age(1, now) <= age(swapped, now)


# Other builds


@contextmanager
def older_build(monkeypatch: pytest.MonkeyPatch, folder: Path) -> Iterator[None]:
    """Compile from a copy of bpf/ in which some fields of the flow tables are swapped."""
    shutil.copytree(BPF_DIRECTORY, folder / "bpf")
    swap_fields(folder / "bpf" / "abi.h")
    with monkeypatch.context() as patch:
        patch.setattr(compiler, "BPF_DIRECTORY", folder / "bpf")
        yield


@pytest.mark.release("it compiles another layout")
def test_tables_of_another_layout_are_migrated_and_a_start_may_be_killed_at_every_step(
    net: Network, stack: ExitStack, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    with older_build(monkeypatch, tmp_path):
        first = started(net, SETTINGS4)
    connections = OpenConnections(net, stack)
    second = loaded(net, SETTINGS4)
    start = start_of(second)
    assert start.program.adopted == set(REUSED_MAPS) - {"flows", "returns"}
    swapped = [step.__name__ for step in start.steps()].index("_swap")
    for steps in range(len(start.steps()) + 1):
        killed_at(start, steps)
        connections.assert_alive()
        assert_new_connections_work(net)
        forwarding = start if steps > swapped else start_of(first)
        assert ids(find_previous(), "flows", "returns") == ids(forwarding, "flows", "returns"), f"after {steps} steps"
    assert second.verdicts()["no_flow"] == 0
    assert not any(start.program.maps["globals"].field("takeover"))
    second.close()
    first.close()


@pytest.mark.parametrize("change", ["fewer", "reversed", "renamed"])
def test_counts_keep_their_names_if_the_previous_version_has_other_verdicts(net: Network, change: str) -> None:
    names = [verdict.name for verdict in verdicts()]
    previous = {"fewer": names[:-8], "reversed": names[::-1], "renamed": ["gone", *names[1:], "newer"]}[change]
    with patch("gale.dataplane.programs.pins._verdicts", return_value=previous):
        first = started(net, SETTINGS4)
    counters = start_of(first).program.maps["verdicts"]
    for index in range(len(previous)):  # The lower half of each count is left to real packets.
        counters.update(index, ((index + 1) << 32).to_bytes(counters.value_size, sys.byteorder))
    previous_id = counters.id
    second = restarted(net, first, SETTINGS4)
    assert {name: count >> 32 for name, count in second.verdicts().items()} == {
        name: previous.index(name) + 1 if name in previous else 0 for name in names
    }
    assert (start_of(second).program.maps["verdicts"].id == previous_id) == (change == "fewer")
    second.close()


# Other settings


def test_flows_continue_as_they_began(net: Network, stack: ExitStack) -> None:
    """They survive another target port, an additional service, another mode, and the return to the original
    settings."""
    web, dns = SETTINGS4.listeners
    dataplane = started(net, SETTINGS4)
    connections = OpenConnections(net, stack)
    for listeners, target_port in (
        ((replace(web, target_port=9090), dns), 9090),
        ((Listener("more", PUBLIC, 8000, "tcp", 8000), web, dns), WEB_ON_NODES),
        ((replace(web, mode="l2", target_port=WEB), dns), None),  # The node is not prepared for new connections in l2.
        ((web, dns), WEB_ON_NODES),
    ):
        dataplane = restarted(net, dataplane, replace(SETTINGS4, listeners=listeners))
        connections.assert_alive()
        if target_port:
            assert_new_connections_work(net, target_port)
    dataplane.close()


# Foreign programs, and detaching


def private_programs() -> str:
    return run("tc", "filter", "show", "dev", "private", "ingress") + run("tc", "qdisc", "show", "dev", "private")


def test_another_public_interface(net: Network) -> None:
    """gale detaches from the previous interface, unless another gale-lb runs there. Nothing remains in the end."""
    before = private_programs()
    settings = replace(SETTINGS4, public_interface="other")
    net.add_link("other", ("203.0.113.1",), net.client, "eth1", ("203.0.113.7",))
    started(net, SETTINGS4).close()
    assert_pins_are_ignored_elsewhere(net)
    folder = Pins("public").folder
    with lock_interfaces("public"):
        started(net, settings).close()
        far_ends = VethPair("public").far, VethPair("other").far
        assert set(attach.interfaces_with(PUBLIC_PROGRAM)) == {"public", "other", *far_ends}
    started(net, settings).close()
    assert attach.interfaces_with(PUBLIC_PROGRAM) == ["other", VethPair("other").far]
    assert not folder.exists()
    assert len(attach.filters("private", PRIVATE_PROGRAM)) == 1
    for _ in range(2):  # A second time does no harm.
        detach("other", "private")
    assert Pins("other").find() is None
    assert not Pins("other").folder.exists()
    assert not attach.interfaces_with(PUBLIC_PROGRAM)
    assert private_programs() == before


def test_foreign_programs_and_qdiscs_stay(net: Network) -> None:
    """The foreign objects here are an XDP program and a clsact qdisc."""
    run("tc", "qdisc", "add", "dev", "private", "clsact")
    before = private_programs()
    dataplane = loaded(net, SETTINGS4)
    attach_foreign_xdp("public")
    with pytest.raises(DataplaneError, match="another XDP program is attached, 'foreign'"):
        dataplane.attach()
    assert attach.filters("private", PRIVATE_PROGRAM) == []
    detach("public", "private")
    assert attach.detach_xdp("public", "foreign")
    dataplane.attach()
    assert dataplane.verify() == ()
    detach("public", "private")
    dataplane.close()
    assert private_programs() == before


def test_one_interface_for_both_sides(bpf: None, stack: ExitStack) -> None:
    settings = replace(SETTINGS4, public_interface="arm", private_interface="arm")
    with one_arm() as net:
        first = started(net, settings)
        assert first.attachments == {"arm": "native, tc"}
        connections = OpenConnections(net, stack)
        second = restarted(net, first, settings)
        connections.assert_alive()
        with namespace(net.balancer):
            assert second.verify() == ()
            detach("arm", "arm")
            assert xdp_program("arm") is None
            assert not attach.has_clsact("arm")
        second.close()


def test_a_bpf_file_system_is_mounted_where_there_is_none_and_goes_again() -> None:
    """The test runs in its own mount namespace, where the machine's BPF file system is unmounted."""
    script = (
        "from pathlib import Path; from gale.dataplane.programs.pins import Pins, BPF_FS;"
        "pins = Pins('lo'); pins.write_record('filter', 'lo'); assert pins.read_record('filter') == 'lo';"
        "assert ' bpf ' in ''.join(line for line in open('/proc/self/mounts') if '/sys/fs/bpf' in line);"
        "pins.remove(); assert '/sys/fs/bpf' not in open('/proc/self/mounts').read()"
    )
    umount = "while umount /sys/fs/bpf 2>/dev/null; do :; done"
    output = run("unshare", "--mount", "--net", "sh", "-c", f'{umount}; exec {sys.executable} -c "$0"', script)
    assert "mounted a BPF file system" in output
