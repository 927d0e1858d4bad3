"""Tests that a lab's real namespaces and links are built, connected and removed without a trace. Needs root."""

import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import pytest

from gale.errors import LabError
from gale.linux.host.routing import LoopbackAddress
from gale.node.prepare.undo_log import UndoFile
from gale_lab import netns, network, pins, processes, switch_ports
from gale_lab.cluster import Lab
from gale_lab.options import LabOptions
from gale_lab.store import LabRecord
from gale_lab.topology import Instance, NetworkLayout, Topology, is_lab_namespace
from tests.packet.needs import NAMESPACES
from tests.support import losses
from tests.support.timeouts import WAIT_S

pytestmark = [NAMESPACES, pytest.mark.thorough("it builds network namespaces")]

PREFIX = f"gale-t{os.getpid()}"  # Several test runs may share a machine.


def lab_namespaces() -> list[str]:
    return [namespace for namespace in netns.existing() if is_lab_namespace(PREFIX, namespace)]


@contextmanager
def built(*sizes_and_layout: int | NetworkLayout) -> Iterator[Topology]:
    made = Topology(PREFIX, *sizes_and_layout)
    try:
        network.build(made)
        yield made
    finally:
        network.remove(lab_namespaces())


@pytest.fixture
def topology() -> Iterator[Topology]:
    with built(2, 2) as made:
        yield made


@pytest.fixture
def lab() -> Iterator[Lab]:
    """Build the record and the network of a lab, without starting gale's programs."""
    made = Lab(PREFIX)
    made.down()
    options = LabOptions(load_balancers=1, nodes=1)
    try:
        made.store.create(LabRecord(options))
        network.build(options.topology(PREFIX), made.store.owned.make)
        yield made
    finally:
        made.down()


def arrives(source: Instance, target: Instance, address: str | None = None, within_s: float = WAIT_S) -> bool:
    """Return whether a datagram from one instance arrives at another. The opposite direction is not tested.

    Several are sent, because the first may be lost while neighbours in a new network resolve each other.
    """
    address = address or target.private
    family = socket.AF_INET6 if ":" in str(address) else socket.AF_INET
    with (
        netns.inside(target.namespace, lambda: socket.socket(family, socket.SOCK_DGRAM)) as receiver,
        netns.inside(source.namespace, lambda: socket.socket(family, socket.SOCK_DGRAM)) as sender,
    ):
        receiver.bind((str(address), 99))
        receiver.settimeout(0.2)
        for _ in range(round(within_s / 0.2)):
            sender.sendto(b"hello", (str(address), 99))
            with suppress(TimeoutError):
                return receiver.recv(99) == b"hello"
    return False


def test_the_client_reaches_load_balancers_but_no_node(topology: Topology) -> None:
    client, lb, node = topology.client, topology.lbs[0], topology.node_instances[1]
    assert arrives(client, lb, lb.public)
    assert arrives(lb, node)
    with pytest.raises(OSError, match="unreachable"):
        arrives(client, node)


@pytest.mark.parametrize("version", [4, 6])
@pytest.mark.parametrize(
    ("layout", "paths"),
    [
        (
            NetworkLayout(ipv6=True, direct=True, far_mtu=1300),
            "client>lb lb>node node>client far>lb node>far client>far",
        ),
        (NetworkLayout(ipv6=True, far_mtu=1300, virtual=True), "client>lb lb>node far>lb"),
        (
            NetworkLayout(ipv6=True, direct=True, one_arm=True, far_mtu=1300),
            "client>lb lb>node node>client far>lb node>far",
        ),
        (
            NetworkLayout(ipv6=True, direct=True, subnets=True, far_mtu=1300),
            "client>lb lb>node node>client far>lb node>far",
        ),
        (NetworkLayout(ipv6=True, subnets=True, one_arm=True), "client>lb lb>node node>client"),
    ],
)
def test_every_layout_connects_the_machines_that_must_communicate(
    layout: NetworkLayout, paths: str, version: int
) -> None:
    with built(1, 1, layout) as topology:
        names = {"lb": topology.lbs[0], "node": topology.node_instances[0], "client": topology.client}
        names |= {instance.name: instance for instance in topology.others}
        for path in paths.split():
            source, target = (names[name] for name in path.split(">"))
            address = target.links[0].address(version)
            if path == "lb>node":
                address = str(target.address("private", version))
            assert arrives(source, target, address), path


def test_a_virtual_address_is_reached_through_its_load_balancer_and_through_another_when_it_moves() -> None:
    with built(2, 1, NetworkLayout(virtual=True, ipv6=True)) as made:
        one, other = made.lbs
        for version, served in one.serves:
            for lb in (one, other, one):
                netns.inside(made.client.namespace, partial(network.set_routes, [made.virtual_route(one, lb, version)]))
                assert arrives(made.client, lb, served)


def test_a_port_that_is_cut_carries_nothing_until_it_is_healed(topology: Topology) -> None:
    lb, other = topology.lbs
    switch_ports.set_port(topology, lb, "private", carries=False)
    assert not arrives(lb, other, within_s=0.6)
    assert not arrives(other, lb, within_s=0.6)
    switch_ports.set_port(topology, lb, "private", carries=True)
    assert arrives(lb, other)
    assert arrives(other, lb)
    with pytest.raises(LabError, match="no public interface"):
        switch_ports.set_port(topology, topology.node_instances[0], "public", carries=False)


def test_loss_has_a_direction_and_ends(topology: Topology) -> None:
    lb, other = topology.lbs
    assert arrives(lb, other)  # From here on, both know the other's MAC address.
    losses.set_losses(topology, {("lb-0", "lb-1"): 100})
    assert not arrives(lb, other, within_s=0.6)
    assert arrives(other, lb)
    losses.set_losses(topology, {})
    assert arrives(lb, other)


def test_only_the_pins_of_the_labs_load_balancers_are_selected(topology: Topology, tmp_path: Path) -> None:
    numbers = [netns.path(namespace).stat().st_ino for namespace in topology.namespaces]
    number, foreign = netns.path(topology.lbs[0].namespace).stat().st_ino, max(numbers) + 1
    for name in (f"public-{number}", f"a-b-{number}", f"public-{foreign}", "public", f"{number}"):
        (tmp_path / name).mkdir()
    folders = pins.folders(topology.namespaces, tmp_path)
    assert {folder.name for folder in folders} == {f"public-{number}", f"a-b-{number}"}


def test_the_lab_finds_and_removes_the_undo_log_that_gale_node_writes(topology: Topology) -> None:
    namespace = topology.node_instances[0].namespace
    undo_file = netns.inside(namespace, UndoFile)
    assert undo_file.read() == ()
    netns.inside(namespace, partial(undo_file.write, (LoopbackAddress("10.77.1.10"),)))
    assert pins.undo_log_path(namespace).exists()
    pins.remove([namespace, "gale-is-not-there"])
    assert not pins.undo_log_path(namespace).exists()


def test_the_namespace_of_the_machine_stays_as_it_was() -> None:
    def links() -> list[str]:
        return sorted(entry.name for entry in Path("/sys/class/net").iterdir())

    before, own = links(), Path("/proc/self/ns/net").stat().st_ino
    with built(1, 1):
        assert links() == before
        assert Path("/proc/self/ns/net").stat().st_ino == own
    assert lab_namespaces() == []


def test_an_existing_namespace_is_not_created_again(topology: Topology) -> None:
    with pytest.raises(LabError, match="already exists"):
        netns.create(topology.switch_namespace)


def test_down_ends_what_runs_in_the_namespaces_and_leaves_nothing(lab: Lab) -> None:
    sleep = [sys.executable, "-c", "import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN); signal.pause()"]
    stubborn = processes.spawn(f"{PREFIX}-client", sleep, lab.store.log("sleep"))
    entered = time.monotonic() + WAIT_S
    while processes.in_namespaces([f"{PREFIX}-client"]) != [stubborn]:
        assert time.monotonic() < entered
    assert lab.down()
    assert not processes.alive(stubborn)
    assert lab_namespaces() == []
    assert not lab.store.directory.exists()
    assert not lab.down()


@pytest.mark.parametrize("is_older", [False, True], ids=["its record is unreadable", "an older version has built it"])
def test_down_removes_a_lab_with_an_incomplete_record(lab: Lab, is_older: bool) -> None:
    if is_older:
        (lab.store.directory / "namespaces.json").unlink()
    else:
        (lab.store.directory / "lab.json").write_text("{half")
    assert lab.down()
    assert lab_namespaces() == []


def test_a_lab_has_the_status_of_the_manual_and_refuses_a_second_one(lab: Lab) -> None:
    first, *_, client = lab.status()
    assert (client.name, client.namespace, client.running, first.running) == ("client", f"{PREFIX}-client", True, False)
    with pytest.raises(LabError, match="gale-lab down"):
        lab.up()


@contextmanager
def foreign_namespace(suffix: str) -> Iterator[str]:
    """Create a namespace outside the lab, with a name that the lab could use."""
    netns.create(name := f"{PREFIX}-{suffix}")
    try:
        yield name
    finally:
        netns.remove(name)


def test_down_leaves_foreign_namespaces_and_processes_alone(lab: Lab, tmp_path: Path) -> None:
    with foreign_namespace("node-7") as name:
        process = processes.spawn(name, [sys.executable, "-c", "import signal; signal.pause()"], tmp_path / "log")
        try:
            assert lab.down()
            assert processes.alive(process)
            assert lab_namespaces() == [name]
            assert not lab.leftovers()
        finally:
            processes.kill([process])


def test_a_foreign_namespace_with_a_needed_name_is_reported_and_kept() -> None:
    lab = Lab(PREFIX)
    with foreign_namespace("client") as name:
        with pytest.raises(LabError, match=f"namespace {name} that this lab has not made: choose another --prefix"):
            lab.up()
        assert not lab.down()
        assert lab_namespaces() == [name]


def test_a_recreated_namespace_does_not_belong_to_the_lab(lab: Lab) -> None:
    """Someone has removed one of the lab's namespaces and created another with the same name."""
    netns.remove(f"{PREFIX}-client")
    with foreign_namespace("client") as name:
        assert lab.down()
        assert lab_namespaces() == [name]


def test_a_command_runs_in_its_namespace_with_its_exit_code(lab: Lab) -> None:
    done = lab.run("client", [sys.executable, "-c", "import socket, sys; print(socket.if_nameindex()); sys.exit(7)"])
    assert done.returncode == 7
    assert "public" in done.stdout
    assert "private" not in done.stdout


def test_a_process_with_another_start_time_is_left_alone() -> None:
    with subprocess.Popen([sys.executable, "-c", "import signal; signal.pause()"]) as child:
        foreign = processes.Process(child.pid, 1)
        assert not processes.alive(foreign)
        processes.kill([foreign])
        assert child.poll() is None
        child.kill()
