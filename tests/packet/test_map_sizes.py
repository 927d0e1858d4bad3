"""Test that maps are only as large as the services need, and that they get more room when the services change."""

import re
import struct
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from gale.core.config.shared_config import SLOTS
from gale.dataplane.balancing.slot_pages import PAGE, QUARANTINED
from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.programs import program
from gale.dataplane.replacing.state import Need
from gale.dataplane.settings import SPLICE, Listener, ListenerOption
from gale.linux.bpf.headers import BPF_DIRECTORY
from tests.packet import needs
from tests.packet.balancer import SETTINGS, Balancer
from tests.packet.live import SETTINGS4, started
from tests.packet.network import PUBLIC, Network, namespace
from tests.packet.packets import NODE_A, NODE_B, FrameBuilder
from tests.packet.restarts import OpenConnections, assert_new_connections_work, restarted, start_of

pytestmark = [pytest.mark.thorough("many programs"), pytest.mark.usefixtures("bpf")]

DEFAULT = replace(SETTINGS, slots=SLOTS, flows=1 << 18)


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def entries(dataplane: BpfDataplane, name: str) -> int:
    return start_of(dataplane).program.maps[name].max_entries


@pytest.mark.parametrize(
    ("header", "name"),
    [("flows/flow.h", "FLOW_WAYS"), ("abi.h", "SERVICES"), ("nat/handshake_counters.h", "HANDSHAKE_KINDS")],
)
def test_python_sizes_the_maps_by_the_constants_of_the_headers(header: str, name: str) -> None:
    assert re.findall(rf"#define {name} (\d+)", (BPF_DIRECTORY / header).read_text()) == [str(getattr(program, name))]


def test_the_shared_maps_of_a_default_load_balancer_take_at_most_150_megabytes() -> None:
    loaded = program.load(DEFAULT)
    infos = (Path(f"/proc/self/fdinfo/{table.fd}").read_text() for table in loaded.maps.values() if table.copies == 1)
    assert 100e6 < sum(int(re.findall(r"memlock:\s+(\d+)", info)[0]) for info in infos) <= 150e6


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


@needs.NAMESPACES
@needs.ETHTOOL
def test_the_proxy_protocol_and_many_services_wait_for_no_programs(net: Network, stack: ExitStack) -> None:
    dataplane = started(net, SETTINGS4)
    stack.callback(dataplane.close)
    connections = OpenConnections(net, stack)
    proxied = Listener("proxied", PUBLIC, 81, "tcp", 81, options=ListenerOption.PROXY_PROTOCOL)
    others = tuple(Listener(f"other-{port}", PUBLIC, port, "tcp", port) for port in range(2000, 3100))
    with namespace(net.balancer):
        for added in (others[:600], (*others, proxied)):
            assert (
                dataplane.update_services(replace(SETTINGS4, listeners=(*SETTINGS4.listeners, *added))) is Need.NOTHING
            )
    assert dataplane.handshakes.take("proxied") == {}
    connections.assert_alive()
    grown = restarted(net, dataplane, replace(SETTINGS4, listeners=(*SETTINGS4.listeners, *added)))
    stack.callback(grown.close)
    assert entries(grown, "handshakes") == program.HANDSHAKES
    assert entries(grown, "service_traffic") == 2048
    connections.assert_alive()


@needs.NAMESPACES
@needs.ETHTOOL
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
    connections.assert_alive()
    assert_new_connections_work(net)


def test_lru_maps_outgrow_what_many_processors_set_aside() -> None:
    with patch.object(program, "possible_cpus", lambda: 96):
        maps = program.load(SETTINGS, modes={SPLICE}).maps
    assert maps["unknown_names"].max_entries >= 256 + 96 * 128
    assert maps["strays"].max_entries == maps["reported"].max_entries == 1
