"""Tests that a floating address follows a real HAProxy, which terminates TLS on the load balancers beside gale."""

import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from gale_lab import processes
from gale_lab.cluster import Lab
from tests.support import haproxy
from tests.support.commands import run
from tests.support.connections import connect, node_of, self_signed, service_endpoint, web_page
from tests.support.ctl import Ctl
from tests.support.faults import HostFaults
from tests.support.floating import holder, move_address, wait_for_holder
from tests.support.helpers import others
from tests.support.labs import lenient_lab
from tests.support.listed_nodes import edit, mismatch
from tests.support.waiting import STARTS_WITHIN_S, until

pytestmark = [haproxy.NEEDS_HAPROXY, pytest.mark.release, pytest.mark.discards]

OPTIONS = lenient_lab(nodes=1, agentless=True, floating=True)
PAIR = replace(OPTIONS, load_balancers=2)
CHECK = "\n[local_check]\ntcp = 443\n"


class Proxies:
    """Proxies runs an HAProxy on each load balancer, which answers with the name of its machine."""

    def __init__(self, lab: Lab, folder: Path) -> None:
        self._lab, self._pem = lab, folder / "pem"
        self_signed(folder)
        self._pem.write_text((folder / "crt").read_text() + (folder / "key").read_text())
        self.running: dict[str, processes.Process] = {}

    def start(self, *names: str) -> None:
        for name in names:
            config = (
                "global\n maxconn 99\nfrontend tls\n mode http\n timeout client 5s\n"
                f" bind :443 ssl crt {self._pem}\n http-request return content-type text/plain string {name}\n"
            )
            self.running[name] = haproxy.start(self._lab, name, config)
        for name in names:
            until(lambda name=name: None if ":443 " in run(self._lab, name, "ss -Hltn") else name, 10)

    def kill(self, *names: str) -> None:
        processes.kill([self.running.pop(name) for name in names])

    def answering(self) -> str:
        """Return the machine whose HAProxy answers a new TLS client, or an empty string."""
        address, _ = service_endpoint(self._lab)
        return self._lab.run("client", ["curl", "-sk", "--noproxy", "*", "-m", "1", f"https://{address}/"]).stdout

    def await_answer(self, *names: str) -> str:
        until(lambda: None if self.answering() in names else f"an answer from one of {names}", 20, 0.02)
        return self.answering()


@pytest.fixture
def proxies(lab: Lab, tmp_path: Path) -> Iterator[Proxies]:
    proxies = Proxies(lab, tmp_path)
    proxies.start(*others(lab))
    for name in others(lab):
        edit(lab, lambda text: text + CHECK, name)
    yield proxies
    proxies.kill(*proxies.running)


def await_status(lab: Lab, impact: str, *failing: str) -> dict:
    """Wait until the status has this impact, and exactly these load balancers report their program."""
    ctl = Ctl.of(lab, others(lab)[0])

    def missing() -> str | None:
        status = ctl.json("status", code=None)
        found = {f"lb-{n}" for n, lb in enumerate(status["load_balancers"]) if "local program" in lb["problems"]}
        return mismatch((status["impact"], found), (impact, set(failing))) and str(status["problems"])

    until(missing, 20, 0.2)
    return ctl.json("status", code=None)


def await_readiness(lab: Lab, *ready: str) -> None:
    def found() -> set[str]:
        return {name for name in others(lab) if "local check" not in web_page(lab, name, "/readyz")}

    until(lambda: mismatch(found(), set(ready)), 10, 0.1)


def test_the_address_follows_the_proxy_and_an_l4_service_is_not_disturbed(lab: Lab, proxies: Proxies) -> None:
    first, names = wait_for_holder(lab), others(lab)
    assert proxies.answering() == first
    with ExitStack() as stack:
        kept = [stack.enter_context(connect(lab, "client", service_endpoint(lab))) for _ in range(5)]
        assert set(map(node_of, kept)) == {"node-0"}

        proxies.kill(first)
        second = proxies.await_answer(*others(lab, first))
        assert set(map(node_of, kept)) == {"node-0"}
        await_status(lab, "none", first)
        await_readiness(lab, *others(lab, first))
        assert "its local check fails" in move_address(lab, first, asked="lb-0", code=1)

        proxies.kill(*proxies.running)
        assert "Connection refused" in await_status(lab, "in_doubt", *names)["problems"][0]["text"]
        await_readiness(lab, *names)
        assert holder(lab) == second
        kept.append(stack.enter_context(connect(lab, "client", service_endpoint(lab))))
        assert set(map(node_of, kept)) == {"node-0"}

        proxies.start(first)
        proxies.await_answer(first)
        assert set(map(node_of, kept)) == {"node-0"}


@pytest.mark.lab(PAIR)
def test_the_address_follows_the_proxy_without_a_quorum(lab: Lab, proxies: Proxies) -> None:
    first = wait_for_holder(lab)
    (second,) = others(lab, first)
    for name, peer in ((first, second), (second, first)):
        run(lab, name, f"ip route add blackhole {lab.topology.instance(peer).private}")
    until(lambda: None if "answers for an address that nobody holds" in lab.log(first) else "no quorum", 20)
    proxies.kill(first)
    proxies.await_answer(second)
    proxies.start(first)
    proxies.kill(second)
    proxies.await_answer(first)


@pytest.mark.lab(PAIR)
def test_the_address_leaves_a_dead_proxy_even_if_no_standby_confirms_the_flows(
    lab: Lab, proxies: Proxies, faults: HostFaults
) -> None:
    first = wait_for_holder(lab)
    faults.block_replication(first)
    proxies.kill(first)
    proxies.await_answer(*others(lab, first))


@pytest.mark.lab(PAIR)
def test_a_cluster_without_services_or_a_source_only_moves_the_address(lab: Lab, proxies: Proxies) -> None:
    names = others(lab)
    proxies.kill(*names)
    for name in names:
        lab.kill(name)
    for name in names:
        state = lab.store.state(name)
        lab.store.config(name).write_text(f"""
            [public_interface]
            net_interface_public = "public"
            clients_port = false
            [private_interface]
            net_interface_private = "private"
            [load_balancer_quorum]
            addresses = {[lb.private for lb in lab.topology.lbs]}
            [[floating_address]]
            public = ["{service_endpoint(lab)[0]}"]
            [state]
            directory = "{state}/new"
            [api]
            socket = "{state}.sock"
            {CHECK}""")
        lab.start(name)
    until(lambda: None if holder(lab) else "a holder, although no check passes", STARTS_WITHIN_S, 0.2)
    await_status(lab, "in_doubt", *names)
    proxies.start(*names)
    status = await_status(lab, "none")
    assert "reach the active machine's own programs" in status["verdict"]
    assert not status["problems"]
    for name in names:
        until(lambda name=name: mismatch(web_page(lab, name, "/readyz").strip(), "ready"), 10, 0.1)
    first = proxies.await_answer(*names)
    proxies.kill(first)
    proxies.await_answer(*others(lab, first))


@pytest.mark.lab(lenient_lab(load_balancers=2, nodes=1, routed=True))
def test_a_route_is_withdrawn_unless_the_proxy_is_dead_everywhere(lab: Lab, proxies: Proxies) -> None:
    def announcing() -> set[str]:
        return {name for name in others(lab) if service_endpoint(lab)[0] in run(lab, name, "ip address show dev lo")}

    until(lambda: mismatch(announcing(), {"lb-0", "lb-1"}), STARTS_WITHIN_S, 0.1)
    proxies.kill("lb-1")
    until(lambda: mismatch(announcing(), {"lb-0"}), 20, 0.1)
    proxies.kill("lb-0")
    await_status(lab, "in_doubt", "lb-0", "lb-1")
    time.sleep(1)
    assert "lb-0" in announcing()
    proxies.start("lb-1")
    until(lambda: mismatch(announcing(), {"lb-1"}), 20, 0.1)


@pytest.mark.lab(lenient_lab(load_balancers=1, nodes=1))
def test_without_a_floating_address_a_failure_is_only_a_problem(lab: Lab, proxies: Proxies) -> None:
    proxies.kill("lb-0")
    await_status(lab, "in_doubt", "lb-0")
    await_readiness(lab, "lb-0")
    edit(lab, lambda text: text.replace(CHECK, ""))
    await_status(lab, "none")
