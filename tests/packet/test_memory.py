"""Test that the maps take memory only for what is in use, and that they lose nothing when they grow."""

import asyncio
import os
import re
import struct
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from gale.core.config.service import Service
from gale.core.config.shared_config import SLOTS, FloatingAddress
from gale.core.forwarding.plan import SetNode, SetSlots
from gale.dataplane.balancing.slot_pages import PAGE, QUARANTINED
from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.programs import program
from gale.dataplane.programs.pins import REUSED_MAPS
from gale.dataplane.replacing import takeover
from gale.dataplane.replacing.takeover import PROVISIONAL_FLOWS, HotRestart
from gale.dataplane.settings import PROXY, SPLICE
from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.bpf.by_id import map_by_id
from gale.linux.bpf.c_types import PERCPU_ARRAY, Layout
from tests.packet.balancer import SETTINGS, Balancer
from tests.packet.live import SETTINGS4, loaded, started
from tests.packet.machine import MAIL, NAMES, SITE, Machine, on_a_machine, run_scenario
from tests.packet.network import NODE, NODE6, PUBLIC, PUBLIC6, Network
from tests.packet.packets import NODE_A, NODE_B, FrameBuilder
from tests.packet.restarts import OpenConnections, assert_new_connections_work, restarted, start_of, until
from tests.packet.two_balancers import FLOATING, SOURCE

pytestmark = pytest.mark.thorough("it loads the programs many times")

ADDRESS = FloatingAddress((FLOATING,), (SOURCE,))
TEN = (SITE, NAMES, *(Service(f"other-{port}", port, port) for port in range(2000, 2008)))
DEFAULT = replace(SETTINGS, slots=SLOTS, flows=1 << 18)
LIMITS_MB = {2: 140, 240: 200}
PROCESSORS = 2, pytest.param(240, marks=pytest.mark.release("more of the same"))


def size_of(table: BpfMap) -> int:
    return int(re.findall(r"memlock:\s+(\d+)", Path(f"/proc/self/fdinfo/{table.fd}").read_text())[0])


class Meter:
    """A Meter adds up the maps that the kernel still has, as they would be with this many possible processors."""

    def __init__(self, processors: int) -> None:
        self._processors, self._create = processors, program.new_map
        self._bytes: dict[int, int] = {}
        self.peak_mb = 0.0

    @contextmanager
    def running(self) -> Iterator[None]:
        with patch.multiple(program, new_map=self._new_map, possible_cpus=lambda: self._processors):
            yield

    def _new_map(self, layout: Layout) -> BpfMap:
        table = self._create(layout)
        size = size_of(table)
        if layout.kind == PERCPU_ARRAY:
            size += (self._processors - table.copies) * table.stride * table.max_entries
        self._bytes[table.id] = size
        self.peak_mb = max(self.peak_mb, self.present_mb())
        return table

    def present_mb(self) -> float:
        total = 0
        for number, size in list(self._bytes.items()):
            with suppress(FileNotFoundError):
                os.close(map_by_id(number))
                total += size
        return total / 1e6


def maps_of(machine: Machine) -> dict[str, BpfMap]:
    return dict(start_of(machine.plane.inspection).program.maps)


async def replaced(machine: Machine, programs: BpfDataplane) -> None:
    await until(machine.plane, lambda: machine.plane.settled and machine.plane.inspection is not programs)


def with_default_sizes(machine: Machine) -> None:
    machine.floating = (ADDRESS,)
    machine.file = replace(machine.file, flows=1 << 18, slots=SLOTS, floating=machine.floating)


@pytest.mark.parametrize("processors", PROCESSORS)
def test_a_new_cluster_and_its_changes_stay_within_the_limits(net: Network, processors: int) -> None:
    meter, limit_mb = Meter(processors), LIMITS_MB[processors]

    async def scenario(machine: Machine) -> None:
        with_default_sizes(machine)
        await machine.start(*TEN)
        connections = OpenConnections(net, machine.stack)
        machine.secret = bytes(range(32))
        await replaced(machine, machine.plane.inspection)
        assert maps_of(machine)["returns"].max_entries == 4 << 18
        for services in ((replace(SITE, addresses=(PUBLIC, PUBLIC6)), *TEN[1:]), (*TEN, replace(MAIL, log=True))):
            peak_mb = meter.peak_mb  # The log has tables of its own, which the limit does not include.
            machine.commit(*services)
            await replaced(machine, machine.plane.inspection)
        assert limit_mb * 0.9 < peak_mb <= limit_mb * 1.3
        connections.assert_alive()

    with meter.running():
        run_scenario(net, scenario)


@pytest.mark.parametrize("processors", PROCESSORS)
def test_a_start_and_a_restart_with_other_services_stay_within_the_limits(net: Network, processors: int) -> None:
    """Each start loads programs twice, because the file lacks services of the log."""
    meter, limit_mb = Meter(processors), LIMITS_MB[processors]

    async def scenario(machine: Machine) -> None:
        with_default_sizes(machine)
        machine.file = replace(machine.file, secret=bytes(range(32)))
        await machine.start(*TEN)
        await until(machine.plane, lambda: meter.present_mb() <= limit_mb)
        machine.plane.close()
        machine.plane.inspection.release()
        await machine.start(*TEN)
        await until(machine.plane, lambda: meter.present_mb() <= limit_mb)
        assert limit_mb * 0.9 < meter.peak_mb <= limit_mb * 1.3

    with meter.running():
        run_scenario(net, scenario)


def test_tables_that_wait_for_the_secret_grow_when_they_get_many_flows(net: Network) -> None:
    async def scenario(machine: Machine) -> None:
        with_default_sizes(machine)
        await machine.start(SITE, NAMES)
        connections = OpenConnections(net, machine.stack)
        assert maps_of(machine)["returns"].max_entries == 4 * PROVISIONAL_FLOWS
        traffic = maps_of(machine)["service_traffic"]
        traffic[0] = struct.pack("=5Q", 0, 0, 0, 0, PROVISIONAL_FLOWS).ljust(traffic.value_size, b"\0")
        await replaced(machine, machine.plane.inspection)
        assert maps_of(machine)["returns"].max_entries == 4 << 18
        connections.assert_alive()

    run_scenario(net, scenario)


@on_a_machine
async def test_services_and_nodes_without_counters_forward_and_get_counters(machine: Machine) -> None:
    programs, before = machine.plane.inspection, await machine.plane.inspection.counters()
    machine.commit(SITE, NAMES, *(Service(f"other-{port}", port, port) for port in range(2000, 2200)), MAIL)
    machine.plane.perform(SetNode(9000, NODE, NODE6))
    machine.plane.perform(SetSlots("mail", struct.pack("=H", 9000) * 4))
    check_alive = machine.connect(25, 2525)
    assert not machine.plane.loading
    assert programs.directory.numbers["mail"] >= maps_of(machine)["service_traffic"].max_entries
    assert (programs.packets_from([9000]), programs.handshakes.take("mail")) == (0, {})
    assert programs.ejections.silent_nodes([1, 9000]) == programs.ejections.silent_nodes([1, 9000]) == []
    assert programs.packets_from([1, 9000]) >= before.nodes[1].out_packets > 0

    await replaced(machine, programs)
    check_alive()
    machine.connect(25, 2525)
    after = await machine.plane.inspection.counters()
    assert await machine.flows() == {"web": 1, "dns": 1, "mail": 1}
    assert (after.services["dns"], after.nodes[1].flows) == (before.services["dns"], before.nodes[1].flows)
    assert machine.plane.inspection.packets_from([9000]) > 0
    assert machine.plane.inspection.handshakes.take("mail")
    assert not machine.plane.inspection.is_outgrown(has_secret=False)


def test_counters_of_the_full_size_shrink_and_keep_their_totals(net: Network) -> None:
    """Released versions have such counters, and the PROXY protocol's maps in their full size."""
    with patch.object(takeover, "counter_sizes", lambda *_: {}):
        old = started(net, replace(SETTINGS4, spare_features=frozenset({PROXY})))
    assert_new_connections_work(net)
    old.close()
    new = loaded(net, SETTINGS4)
    assert asyncio.run(new.counters()).services["web"].flows == 1
    assert_new_connections_work(net)
    new.attach()
    assert_new_connections_work(net)
    new.close()
    counters, maps = asyncio.run(new.counters()), start_of(new).program.maps
    assert counters.services["web"].flows == counters.nodes[1].flows == 3
    assert [maps[name].max_entries for name in ("service_traffic", "node_traffic")] == [128, 512]
    assert maps["cookie_filter"].max_entries < program.COOKIE_WORDS


def cookie_words(table: BpfMap) -> dict[int, int]:
    return {index: word for index, word in enumerate(memoryview(table.mmap()).cast("Q")) if word}


def assert_keeps_cookies(small: BpfMap, large: BpfMap) -> None:
    """Check that each key finds at least the same bits, and the same epoch, in the larger filter."""
    words, copies = cookie_words(small), cookie_words(large)
    assert words
    for index, word in words.items():
        for place in range(index, large.max_entries, small.max_entries):
            assert (copies[place] & word, copies[place] >> 48) == (word, word >> 48)


@on_a_machine
async def test_the_first_service_with_the_proxy_protocol_is_served_at_once(machine: Machine) -> None:
    programs, small = machine.plane.inspection, maps_of(machine)
    machine.commit(SITE, NAMES, replace(MAIL, proxy_protocol=True))
    with machine.net.connection(PUBLIC, 25, 2525) as (client, node):
        assert node.recv(100).startswith(b"\r\n\r\n\0\r\nQUIT\n")
        await replaced(machine, programs)
        client.sendall(b"hello")
        assert node.recv(100) == b"hello"
    large = maps_of(machine)
    for name, size in (("cookie_filter", program.COOKIE_WORDS), ("handshakes", program.HANDSHAKES)):
        assert small[name].max_entries < size <= large[name].max_entries
    assert_keeps_cookies(small["cookie_filter"], large["cookie_filter"])
    assert dict(large["handshakes"].items()).keys() == dict(small["handshakes"].items()).keys() != set()


def test_cookies_that_arrive_at_any_step_of_a_takeover_are_kept(net: Network) -> None:
    """Other load balancers send cookies before this one has the service. Those alone make the filter grow."""
    old = started(net, SETTINGS4)
    small = start_of(old).program.maps["cookie_filter"]
    numbers = iter(range(1, 100))

    def receive_cookie() -> None:
        number = next(numbers)
        small[number] = 7 << 48 | 1 << number

    def steps(start: HotRestart) -> tuple[object, ...]:
        return tuple(action for step in plain_steps(start) for action in (step, receive_cookie))

    receive_cookie()
    plain_steps = HotRestart.steps
    with ExitStack() as stack, patch.object(HotRestart, "steps", steps):
        new = restarted(net, old, SETTINGS4)
        stack.callback(new.close)
        large = start_of(new).program.maps["cookie_filter"]
        assert large.max_entries == program.COOKIE_WORDS
        assert_keeps_cookies(small, large)
        assert large.lookup(1) == small.lookup(1), "a copy before the swap adds no false matches"


def entries(dataplane: BpfDataplane, name: str) -> int:
    return start_of(dataplane).program.maps[name].max_entries


def test_the_shared_maps_of_a_default_load_balancer_take_at_most_150_megabytes() -> None:
    maps = program.load(DEFAULT).maps
    assert 100e6 < sum(size_of(table) for table in maps.values() if table.copies == 1) <= 150e6


def test_slot_tables_continue_beyond_the_array() -> None:
    """The table of "web" begins in the array and ends in the hash map. That of "tls" is only in the hash map."""
    balancer = Balancer(replace(DEFAULT, flows=SETTINGS.flows), with_dsr=False)
    slots, hashed = balancer.maps.slots, balancer.table("more_owners")
    pages, only_a, only_b = SLOTS // PAGE, struct.pack("=H", 1) * SLOTS, struct.pack("=H", 2) * SLOTS
    for number in range(program.FIRST_PAGES // pages - 1):
        slots.assign(f"other {number}", only_a)
    assert not hashed.items()
    slots.assign("web", only_b)
    slots.assign("tls", only_b)
    assert pages < len(hashed) < 2 * pages

    builder = FrameBuilder(4)
    for port in range(1000, 1020):
        for service_port in {listener.port for listener in SETTINGS.listeners}:
            assert balancer.public(builder.from_client("S", sport=port, dport=service_port)).verdict == "opened"
    assert {entry.node for entry in balancer.flows.entries()} == {2}

    assert slots.repair() == []
    hashed.delete(program.FIRST_PAGES)
    assert slots.repair() == [f"service web: {PAGE} of {SLOTS} slots name another node than they should"]
    assert slots.repair() == []

    slots.clear("other 0")
    for _ in range(3 * QUARANTINED):
        balancer.set_slots(NODE_A, "web")
        balancer.set_slots(NODE_B, "tls")
    assert not hashed.items(), "small tables fit into the array again"


def test_the_larger_flow_table_of_a_release_stays_until_the_capacity_changes(net: Network, stack: ExitStack) -> None:
    with patch.object(program, "FLOW_ENTRIES_PER_FLOW", 8):
        released = started(net, SETTINGS4)
    connections = OpenConnections(net, stack)
    upgraded = restarted(net, released, SETTINGS4)
    assert {"flows", "returns"} <= start_of(upgraded).program.adopted
    connections.assert_alive()

    doubled = restarted(net, upgraded, replace(SETTINGS4, flows=2 * SETTINGS4.flows))
    stack.callback(doubled.close)
    assert entries(doubled, "flows") == entries(doubled, "returns") == 8 * SETTINGS4.flows
    assert start_of(doubled).program.adopted == set(REUSED_MAPS) - {"returns", "sequences"}
    connections.assert_alive()
    assert_new_connections_work(net)


def test_lru_maps_outgrow_what_many_processors_set_aside() -> None:
    with patch.object(program, "possible_cpus", lambda: 96):
        maps = program.load(SETTINGS, modes={SPLICE}).maps
    assert maps["unknown_names"].max_entries >= 256 + 96 * 128
    assert maps["strays"].max_entries == maps["reported"].max_entries == 1
