"""Provide the fixtures that the packet tests share.

Compiling the programs is slow, so the l4 load balancer, the load balancer with all modes and the node's programs are
each loaded once per session, and reset for every test. Tests with real sockets get a network of namespaces.
"""

from collections.abc import Iterator

import pytest

from gale.dataplane.dataplane import BpfDataplane
from tests.packet.balancer import Balancer, clear_globals
from tests.packet.decap import Node
from tests.packet.dsr import DsrBalancer
from tests.packet.floating import FLOATING, OTHERS, SyncingBalancer
from tests.packet.live import started
from tests.packet.network import Network, network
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


@pytest.fixture(scope="session")
def node(bpf: None) -> Node:
    """Load the node's programs once. They need no reset, because their only state is their counters."""
    return Node()


@pytest.fixture
def net(bpf: None) -> Iterator[Network]:
    """Create a network for one test."""
    with network() as net:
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
