"""Tests what failed checks and replaced members do to real connections, on three load balancers."""

import os
import signal
import socket
import threading
import time
from collections import Counter
from contextlib import ExitStack, suppress
from functools import partial

import pytest

from gale_lab import netns
from gale_lab.cluster import Lab
from tests.support.faults import HostFaults
from tests.support.labs import lenient_lab
from tests.support.listed_nodes import edit, mismatch, status_page
from tests.support.timeouts import WAIT_S
from tests.support.waiting import until

OPTIONS = lenient_lab()
pytestmark = [pytest.mark.discards, pytest.mark.thorough("checks must fail, one after the other")]
PORT, LISTED, OTHER = 7000, "10.77.2.120", "10.77.2.121"


def listen(lab: Lab, name: str, address: str, port: int) -> socket.socket:
    return netns.inside(lab.topology.instance(name).namespace, partial(socket.create_server, (address, port)))


def connect(lab: Lab, port: int, through: int = 0) -> socket.socket:
    endpoint = str(lab.topology.lbs[through].public), port
    return netns.inside(lab.topology.client.namespace, partial(socket.create_connection, endpoint, WAIT_S))


def table(name: str, port: int, target_port: int, member: str, more: str = "") -> str:
    return f'\n[[service]]\nname = "{name}"\nport = {port}\ntarget_port = {target_port}\nnodes = ["{member}"]\n{more}\n'


def wait_for_members(lab: Lab, names: list[str], count: int) -> None:
    """Wait until each of these services has so many members with slots, in the kernel of every load balancer."""

    def missing(lb: str) -> str | None:
        shown = status_page(lab, lb)
        members = {service["name"]: service["nodes"] for service in shown["services"] if service["name"] in names}
        written = shown["cluster"]["generation"] == shown["cluster"]["committed"]
        return mismatch((members, written), (dict.fromkeys(names, count), True))

    for lb in lab.topology.lbs:
        until(partial(missing, lb.name), within_s=20, pause_s=0.2)


def is_reset(client: socket.socket) -> bool:
    try:
        client.recv(1)
    except ConnectionResetError:
        return True
    return False


def test_members_are_replaced_together_with_their_target_port(lab: Lab) -> None:
    answers, done = Counter[str](), threading.Event()

    def serve(listener: socket.socket) -> None:
        with suppress(OSError):
            while True:
                with listener.accept()[0] as connection:
                    connection.sendall(str(listener.getsockname()[1]).encode())

    def ask() -> None:
        while not done.wait(0.002):
            try:
                with connect(lab, 7100, through=1) as client:
                    answers[client.recv(10).decode()] += 1
            except OSError as error:
                answers[str(error)] += 1

    lab.run("node-2", ["ip", "address", "add", OTHER, "dev", "lo"])
    old, new = table("moving", 7100, 7101, "node-1"), table("moving", 7100, 7102, OTHER, "check = { tcp = true }")
    with listen(lab, "node-1", "", 7101) as first, listen(lab, "node-2", OTHER, 7102) as second:
        threads = [threading.Thread(target=serve, args=(listener,)) for listener in (first, second)]
        threads.append(threading.Thread(target=ask))
        edit(lab, lambda text: text + old)
        wait_for_members(lab, ["moving"], 1)
        for thread in threads:
            thread.start()
        try:
            until(lambda: mismatch(answers["7101"] > 20, True), within_s=10)
            edit(lab, lambda text: text.replace(old, new))
            until(lambda: mismatch(answers["7102"] > 20, True), within_s=20)
        finally:
            done.set()
            threads[-1].join()
            first.shutdown(socket.SHUT_RD)
            second.shutdown(socket.SHUT_RD)
    assert answers.keys() == {"7101", "7102"}, answers


def test_connections_outlive_a_closed_port_but_not_a_dead_machine(lab: Lab, faults: HostFaults) -> None:
    services = {  # Each service has a machine, a member, and further keys.
        "agent": ("node-0", "node-0", ""),
        "agent-reset": ("node-0", "node-0", 'on_failure = "reset"'),
        "member": ("node-1", "node-1", "check = { tcp = true }"),
        "member-reset": ("node-1", "node-1", 'check = { tcp = true }\non_failure = "reset"'),
        "listed": ("node-2", LISTED, ""),
        "listed-keep": ("node-2", LISTED, 'on_failure = "keep"'),
    }
    ports = {name: port for port, name in enumerate(services, PORT + 1)}
    lab.run("node-2", ["ip", "address", "add", LISTED, "dev", "lo"])
    with ExitStack() as stack:
        listeners = {name: stack.enter_context(listen(lab, name, "", PORT)) for name in ("node-0", "node-1", "node-2")}
        with lab.store.config("node-0").open("a") as file:
            file.write(f'\n[health]\ntcp = {PORT}\ninterval = "300ms"\nfall = 3\n')
        os.kill(lab.running("node-0")["agent"].pid, signal.SIGHUP)
        edit(lab, lambda text: text + "".join(table(n, ports[n], PORT, *spec[1:]) for n, spec in services.items()))
        wait_for_members(lab, list(services), 1)
        clients, servers = {}, {}
        for number, (name, (machine, _, _)) in enumerate(services.items()):
            clients[name] = stack.enter_context(connect(lab, ports[name], through=number % 3))
            servers[name] = stack.enter_context(listeners[machine].accept()[0])

        for listener in listeners.values():
            listener.close()
        wait_for_members(lab, list(services), 0)
        assert all(is_reset(clients.pop(name)) for name in ("agent-reset", "member-reset"))
        time.sleep(3)  # Wait until the listed node has failed as a whole, too.
        for name, client in clients.items():
            servers[name].sendall(b"!")
            assert client.recv(1) == b"!", name
        failures = {service["name"]: service["failures"] for service in status_page(lab)["services"]}
        assert all("Connection refused" in failures[name][0]["reason"] for name in services), failures

        for name in listeners:
            faults.cut(name)
        kept = clients.pop("listed-keep")
        assert all(map(is_reset, clients.values()))
        faults.heal("node-2")
        servers["listed-keep"].sendall(b"!")
        assert kept.recv(1) == b"!"
