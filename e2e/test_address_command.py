"""Tests `address_command` with a router that stands in for a provider.

The router sends the floating address to one load balancer, and changes that only at a call of its HTTP API. The load
balancers do not reach each other on the public network. The client `far` is behind the router.
"""

import json
import socket
import threading
import time
from collections.abc import Iterator
from dataclasses import replace

import pytest

from gale.core.floating.address_calls import LAST_WORD_MS, SILENT_PEER_MS, TIMEOUT_S
from gale_lab.cluster import Lab
from tests.support.commands import run
from tests.support.connections import answering, is_answered, service_endpoint
from tests.support.ctl import Ctl
from tests.support.faults import HostFaults
from tests.support.floating import holder, move_address, wait_for_holder
from tests.support.helpers import others
from tests.support.labs import lenient_lab
from tests.support.listed_nodes import edit, mismatch
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = [pytest.mark.release, pytest.mark.discards]

OPTIONS = lenient_lab(nodes=1, agentless=True, floating=True, far_mtu=1500)
PAIR = replace(OPTIONS, load_balancers=2)
ROUTER, PORT = "gate-near", 8000


class Provider:
    """A Provider serves /gained/ADDRESS and /lost/ADDRESS. The latter removes the route, wherever it leads."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._lock = threading.Lock()
        self.route = ""
        self.arrived: list[tuple[str, str]] = []  # the caller and the event of each request
        self.applied: list[tuple[str, str]] = []
        self.fails = False
        self.delayed: dict[str, threading.Event] = {}  # The next request of this caller waits for the event.

    def answer(self, connection: socket.socket) -> None:
        caller = next(lb for lb in self._lab.topology.lbs if connection.getpeername()[0].endswith(lb.public))
        _, event, address = connection.recv(4_096).decode().split()[1].split("/")
        self.arrived.append((caller.name, event))
        if self.fails:
            connection.sendall(b"HTTP/1.0 503 Busy\r\n\r\nSesame")
            return
        if (delay := self.delayed.pop(caller.name, None)) and not delay.wait(2 * TIMEOUT_S):
            return
        with self._lock:
            route = f"{address} via {caller.public}" if event == "gained" else f"blackhole {address}"
            run(self._lab, ROUTER, f"ip route replace {route}")
            self.route = caller.name if event == "gained" else ""
            self.applied.append((caller.name, event))
        connection.sendall(b"HTTP/1.0 200 OK\r\n\r\n")

    def events_of(self, name: str, since: int = 0) -> list[str]:
        return [event for caller, event in self.arrived[since:] if caller == name]

    def await_served(self, name: str, within_s: float = 20) -> None:
        """Wait until the route leads to this load balancer, clients are served, and the calls have ended."""

        def missing() -> str | None:
            before = len(self.arrived)
            time.sleep(1)
            is_served = self.route == name and is_answered(self._lab, service_endpoint(self._lab), "far")
            return None if is_served and len(self.arrived) == before else f"{name}, after {self.arrived}"

        until(missing, within_s)


def command_key(lab: Lab) -> str:
    url = f"http://{lab.topology.instance(ROUTER).public}:{PORT}/$GALE_EVENT/$GALE_FLOATING_ADDRESS"
    words = ["sh", "-c", f"exec curl --fail --noproxy '*' {url}", "Sesame"]
    return f"address_command = {json.dumps(words)}\n"


@pytest.fixture
def provider(lab: Lab) -> Iterator[Provider]:
    ports = ", ".join(f'"{lab.topology.port(lb, "public")}"' for lb in lab.topology.lbs)
    HostFaults(lab).drop_frames(f"iifname {{ {ports} }} oifname {{ {ports} }}")
    run(lab, ROUTER, "sysctl -w net.ipv4.conf.all.send_redirects=0 net.ipv4.conf.public.send_redirects=0")
    provider = Provider(lab)
    with answering(lab, ROUTER, PORT, provider.answer):
        table = f"[public_interface]\n{command_key(lab)}"
        for name in others(lab):
            edit(lab, lambda text: text.replace("[public_interface]\n", table), name)
        provider.await_served(wait_for_holder(lab))
        yield provider


def await_problem(lab: Lab, name: str, words: str) -> None:
    """Wait until a load balancer reports these words about its command, or with "" nothing."""

    def missing() -> str | None:
        status = Ctl.of(lab, name).json("status", code=None)
        found = [problem for problem in status["problems"] if "the command for" in problem["text"]]
        assert "Sesame" not in str(status) + lab.log(name)
        if words:
            return None if any(words in p["text"] and p["impact"] == "in_doubt" for p in found) else str(status)
        return mismatch(found, [])

    until(missing, 40, 0.2)


@pytest.mark.lab(PAIR)
def test_the_route_follows_a_restart_and_a_power_loss(lab: Lab, provider: Provider) -> None:
    first = holder(lab)
    (second,) = others(lab, first)
    before = len(provider.arrived)
    lab.stop(first)
    assert provider.events_of(first, before) == ["lost"]
    provider.await_served(second)
    lab.start(first)
    until(lambda: mismatch(provider.events_of(first, before), ["lost", "lost"]), STARTS_WITHIN_S)
    provider.await_served(second)
    assert "lost" not in provider.events_of(second, before), "its lease only lapsed while the quorum came and went"
    lab.disconnect(second)
    lab.kill(second)
    provider.await_served(first)


def test_the_holder_repeats_its_call_after_a_late_one_of_another_machine(lab: Lab, provider: Provider) -> None:
    first = holder(lab)
    second = others(lab, first)[0]
    provider.delayed[second] = late = threading.Event()
    before = len(provider.arrived)
    move_address(lab, second)
    until(lambda: mismatch(provider.events_of(second, before), ["gained"]), 10)
    move_address(lab, first)
    provider.await_served(first)
    assert provider.events_of(second, before) == ["gained"], "its next call has to wait"
    late.set()
    until(lambda: None if provider.events_of(second, before) == ["gained", "lost"] else "the late calls", 10)
    provider.await_served(first)
    assert provider.applied[-1] == (first, "gained")


@pytest.mark.lab(PAIR)
def test_the_route_is_repaired_after_a_partition_with_two_holders(lab: Lab, provider: Provider, faults) -> None:
    first = holder(lab)
    (second,) = others(lab, first)
    time.sleep(3)  # Both forget the public link that they shared before the provider routed it.
    faults.partition([first], [second])
    until(lambda: mismatch(provider.route, second), 20)
    faults.repair()
    until(lambda: None if "no longer answers for" in lab.log(first) + lab.log(second) else "one holder", 20)
    time.sleep(8)  # The first holder's probes have failed meanwhile, which may move the address once more.
    provider.await_served(wait_for_holder(lab))


def test_the_route_is_repaired_after_the_late_call_of_a_machine_that_has_died(lab: Lab, provider: Provider) -> None:
    first = holder(lab)
    second = others(lab, first)[0]
    provider.delayed[second] = late = threading.Event()
    move_address(lab, second)
    until(lambda: "its call" if provider.delayed else None, 10)
    lab.kill(second)
    until(lambda: None if holder(lab) not in ("", second) else "a new holder", 20, 0.1)
    provider.await_served(third := holder(lab))
    late.set()
    until(lambda: mismatch(provider.route, second), 10)
    provider.await_served(third, (SILENT_PEER_MS + LAST_WORD_MS) / 1_000 + 5)


def test_a_failed_call_is_a_problem_and_is_repeated(lab: Lab, provider: Provider) -> None:
    first = holder(lab)
    provider.fails = True
    lab.disconnect(first)
    lab.kill(first)
    await_problem(lab, others(lab)[0], "sh ended with code 22")
    assert not is_answered(lab, service_endpoint(lab), "far")
    provider.fails = False
    until(lambda: None if provider.route == holder(lab) != first else "a repeated call", 40, 0.2)
    provider.await_served(holder(lab))
    await_problem(lab, holder(lab), "")


@pytest.mark.lab(PAIR)
def test_a_call_that_hangs_is_ended_and_delays_no_lease(lab: Lab, provider: Provider) -> None:
    first = holder(lab)
    (second,) = others(lab, first)
    provider.delayed[second] = threading.Event()
    before = len(provider.arrived)
    move_address(lab, second)
    await_problem(lab, second, "it has not finished yet")
    provider.await_served(second, TIMEOUT_S + 10)
    assert "sh has not ended within 30 s" in lab.log(second)
    assert set(provider.events_of(second, before)) == {"gained"}
    await_problem(lab, second, "")


@pytest.mark.lab(replace(OPTIONS, load_balancers=1))
def test_the_only_load_balancer_loses_its_address_by_an_edit_and_not_by_a_restart(lab: Lab, provider: Provider) -> None:
    for end in (lab.stop, lab.kill):
        before = len(provider.arrived)
        end("lb-0")
        lab.start("lb-0")
        until(lambda before=before: mismatch(provider.events_of("lb-0", before), ["gained"]), STARTS_WITHIN_S)
        provider.await_served("lb-0")
    before = len(provider.arrived)
    edit(lab, lambda text: text.replace("--fail", "--fail --silent"))
    until(lambda: mismatch(provider.events_of("lb-0", before), ["gained"]), 10)
    table = f'[[floating_address]]\npublic = ["{service_endpoint(lab)[0]}"]\nsource = ["{lab.topology.sources[0]}"]\n'
    edit(lab, lambda text: text.replace(table, ""))
    until(lambda: mismatch(provider.events_of("lb-0", before), ["gained", "lost"]), STARTS_WITHIN_S)
