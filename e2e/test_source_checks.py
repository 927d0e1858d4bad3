"""Tests that a server which accepts the checks, but turns the clients' source address away, is reported."""

import socket

import pytest

from gale_lab.cluster import Lab
from tests.support.connections import answering
from tests.support.ctl import Ctl
from tests.support.floating import wait_for_holder
from tests.support.labs import LISTED, ROUTED
from tests.support.listed_nodes import edit, mismatch
from tests.support.waiting import until

pytestmark = pytest.mark.thorough("a difference has to be confirmed")
SERVICE = """
[[service]]
name = "mail"
port = 7143
nodes = ["node-0"]
proxy_protocol = true
check.steps = [{ expect = "* OK" }]
"""


@pytest.mark.parametrize(
    "separator",
    [
        pytest.param(":", id="floating IPv6", marks=pytest.mark.lab(LISTED)),
        pytest.param(".", id="routed IPv4", marks=[pytest.mark.lab(ROUTED), pytest.mark.release]),
    ],
)
def test_a_source_that_the_server_does_not_trust_is_reported(lab: Lab, separator: str) -> None:
    wait_for_holder(lab)
    source = next(source for source in map(str, lab.topology.sources) if separator in source)
    untrusted, ctl = {source}, Ctl.of(lab)

    def greet(connection: socket.socket) -> None:
        has_header = connection.recv(4_096).startswith(b"\r\n\r\n\0\r\nQUIT\n")
        is_trusted = connection.getpeername()[0].removeprefix("::ffff:") not in untrusted
        connection.sendall(b"* OK\r\n" if has_header and is_trusted else b"* BYE\r\n")

    def reports() -> list[str]:
        texts = (problem["text"] for problem in ctl.json("status", code=(0, 1))["problems"])
        return [text for text in texts if "the clients' source address" in text]

    with answering(lab, "node-0", 7143, greet):
        edit(lab, lambda text: text + SERVICE)
        until(lambda: mismatch(len(reports()), 1), within_s=40, pause_s=0.5)
        fault = f'its check fails from {source}, the clients\' source address: unexpected answer in step 1: "* BYE"'
        assert f"member node-0 of service mail accepts this load balancer's own address, but {fault}" in reports()[0]
        assert "100.00 %" in (shown := ctl("service show mail"))
        assert "failing" in shown
        untrusted.clear()
        for lb in lab.topology.lbs:
            edit(lab, str, lb.name)  # A reload repeats the check at once.
        until(lambda: mismatch(reports(), []), within_s=30, pause_s=0.5)
