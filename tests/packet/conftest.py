"""Provide the fixtures that the packet tests share.

Compiling the programs is slow, so the l4 load balancer and the load balancer with all modes are each loaded once per
session, and reset for every test. Tests with real sockets get a network of namespaces.
"""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from gale.dataplane.dataplane import BpfDataplane
from gale.dataplane.replacing import attachment_monitor
from gale.linux.bpf import program_cache
from tests.packet.balancer import Balancer, clear_globals
from tests.packet.dsr import L2, L3_6, DsrBalancer
from tests.packet.floating import FLOATING, OTHERS, SyncingBalancer
from tests.packet.live import add_node, reachable, started
from tests.packet.moving_slots import Client, MovingSlots
from tests.packet.network import Network, eventually, namespace, network
from tests.support.machine import no_bpf, no_namespaces


@pytest.fixture(scope="session", autouse=True)
def bpf() -> None:
    """Skip all packet tests on a machine that cannot load BPF programs or create network namespaces."""
    if reason := no_bpf() or no_namespaces():
        pytest.skip(reason)


@pytest.fixture(scope="session")
def loaded(bpf: None) -> Balancer:
    """Load the l4 load balancer once. Most tests use `balancer`, which also resets it."""
    return Balancer()


@pytest.fixture
def balancer(loaded: Balancer) -> Balancer:
    """Return the l4 load balancer without flows and with its default nodes."""
    loaded.reset()
    return loaded


@pytest.fixture(scope="session")
def loaded_dsr(bpf: None) -> DsrBalancer:
    """Load the load balancer with all modes once. Most tests use `dsr`, which also resets it."""
    return DsrBalancer()


@pytest.fixture
def dsr(loaded_dsr: DsrBalancer) -> DsrBalancer:
    """Return the load balancer with all modes in its default state."""
    loaded_dsr.reset()
    return loaded_dsr


@pytest.fixture
def moving(dsr: DsrBalancer) -> MovingSlots:
    return MovingSlots(dsr)


@pytest.fixture(params=[(L2, 4), (L3_6, 6)], ids=["l2 IPv4", "l3 IPv6"])
def client(request: pytest.FixtureRequest) -> Client:
    method, version = request.param
    return Client(method, version, 40000)


@pytest.fixture
def net(bpf: None) -> Iterator[Network]:
    """Create a network for one test, and run the test in the load balancer's namespace."""
    with network() as net, namespace(net.balancer):
        yield net


@pytest.fixture(scope="module")
def shared_net(bpf: None) -> Iterator[Network]:
    """Create a network that the tests of one module share."""
    with network() as net:
        yield net


@pytest.fixture(scope="module")
def shared(shared_net: Network) -> Iterator[BpfDataplane]:
    """Attach a data plane to the load balancer of `shared_net`."""
    dataplane = started(shared_net)
    yield dataplane
    dataplane.close()


@pytest.fixture
def dataplane(shared_net: Network, shared: BpfDataplane) -> Iterator[BpfDataplane]:
    """Provide the shared data plane with one node that owns every slot, and run the test in its namespace."""
    with namespace(shared_net.balancer):
        add_node(shared)
        eventually(lambda: reachable(shared))
        yield shared


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def prompt_monitor(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let each poll check the attachments at once, but only if the kernel has reported a change."""
    monkeypatch.setattr(attachment_monitor, "PAUSE_S", 0)
    monkeypatch.setattr(attachment_monitor, "POLL_S", 600)


@pytest.fixture(scope="session")
def loaded_floating_pair(bpf: None) -> tuple[SyncingBalancer, SyncingBalancer]:
    return SyncingBalancer(FLOATING), SyncingBalancer(OTHERS)


@pytest.fixture
def floating_pair(loaded_floating_pair: tuple[SyncingBalancer, ...]) -> tuple[SyncingBalancer, ...]:
    """Provide two load balancers without flows, of which the first holds the floating address."""
    for balancer in loaded_floating_pair:
        balancer.reset()
        balancer.table("leases").clear()
        clear_globals(balancer.program.maps, "holders")
    loaded_floating_pair[0].hold()
    return loaded_floating_pair


@pytest.fixture
def empty_cache(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(program_cache, "DIRECTORY", tmp_path / "kept")
