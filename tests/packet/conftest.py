"""Fixtures of the packet tests: a load balancer for l4, one with every mode and a node, compiled once; networks."""

from collections.abc import Iterator

import pytest

from gale.dataplane.dataplane import BpfDataplane
from tests.machine import no_bpf, no_namespaces
from tests.packet.balancer import Balancer
from tests.packet.decap import Node
from tests.packet.dsr import DsrBalancer
from tests.packet.live import started
from tests.packet.network import Network, network


@pytest.fixture(scope="session", autouse=True)
def bpf() -> None:
    if reason := no_bpf() or no_namespaces():
        pytest.skip(reason)


@pytest.fixture(scope="session")
def loaded(bpf: None) -> Balancer:
    """Compiled once; tests use `balancer`."""
    return Balancer()


@pytest.fixture
def balancer(loaded: Balancer) -> Balancer:
    loaded.reset()
    return loaded


@pytest.fixture(scope="session")
def loaded_dsr(bpf: None) -> DsrBalancer:
    """Likewise; tests use `dsr`."""
    return DsrBalancer()


@pytest.fixture
def dsr(loaded_dsr: DsrBalancer) -> DsrBalancer:
    loaded_dsr.reset()
    return loaded_dsr


@pytest.fixture(scope="session")
def node(bpf: None) -> Node:
    """It keeps nothing but counters."""
    return Node()


@pytest.fixture
def net(bpf: None) -> Iterator[Network]:
    """Of the test's own."""
    with network() as net:
        yield net


@pytest.fixture(scope="module")
def shared_net(bpf: None) -> Iterator[Network]:
    with network() as net:
        yield net


@pytest.fixture(scope="module")
def shared(shared_net: Network) -> Iterator[BpfDataplane]:
    """Attached in `shared_net`."""
    dataplane = started(shared_net)
    yield dataplane
    dataplane.close()
