"""Tests the commands that look at single clients, on a pair with one interface and with real packets."""

import itertools
import logging
import re
import socket
import struct
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from ipaddress import IPv4Address
from typing import Any

import pytest

from gale_lab import netns
from gale_lab.cluster import Lab
from gale_lab.options import NODE_HTTP_PORT
from tests.support import clients
from tests.support.ctl import Ctl
from tests.support.floating import wait_for_holder
from tests.support.labs import lenient_lab
from tests.support.listed_nodes import await_programs, edit, mismatch
from tests.support.timeouts import TIMEOUT_FACTOR
from tests.support.waiting import STARTS_WITHIN_S, until

OPTIONS = lenient_lab(load_balancers=2, nodes=2, one_arm=True, floating=True, agentless=True, udp=True, ipv6=True)
CROWD = [IPv4Address("198.18.0.0") + number for number in range(1, 10_001)]
HEAVY = CROWD[6_789]
HEAVY_EVERY = 20  # The heavy client sends one in this many packets, besides its turn in the crowd.


@contextmanager
def crowd_sending(lab: Lab, target: str) -> Iterator[None]:
    """Send datagrams of equal size from all clients in turn, and yield once each of them has sent one."""
    address, port = target.split(":")
    namespace = lab.topology.instance("client").namespace
    sender = netns.inside(namespace, partial(socket.socket, socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW))
    has_met_all, stop = threading.Event(), threading.Event()

    def send_from(client: IPv4Address) -> None:
        header = struct.pack("!B7xBB2x4s4s", 0x45, 64, socket.IPPROTO_UDP, client.packed, socket.inet_aton(address))
        sender.sendto(header + struct.pack("!4H", 40_000, int(port), 108, 0) + bytes(100), (address, 0))

    def send() -> None:
        for number, client in enumerate(itertools.cycle(CROWD)):
            send_from(client)
            if number % HEAVY_EVERY == 0:
                send_from(HEAVY)
                if stop.wait(0.002):
                    return
            if number == len(CROWD):
                has_met_all.set()

    with sender, ThreadPoolExecutor(1) as thread:
        sending = thread.submit(send)
        try:
            assert has_met_all.wait(STARTS_WITHIN_S)
            yield
        finally:
            stop.set()
            sending.result()


@pytest.mark.thorough("needs a lab")
@pytest.mark.discards
def test_a_standby_finds_one_heavy_client_among_ten_thousand_within_five_seconds(lab: Lab) -> None:
    standby = "lb-1" if wait_for_holder(lab) == "lb-0" else "lb-0"
    with crowd_sending(lab, clients.endpoint_of(lab, "l4", 4)):
        began_s = time.monotonic()
        table = Ctl.of(lab, standby, process=True)("client top")
        took_s = time.monotonic() - began_s
        result = Ctl.of(lab, standby).json("client top --service default --by packets --duration 1s")
    logging.getLogger(__name__).info("it took %.2f s:\n%s", took_s, table)
    assert table.splitlines()[1].split()[0] == str(HEAVY)
    assert took_s < 5 * TIMEOUT_FACTOR
    first, second, *_ = result["clients"]
    assert first["address"] == str(HEAVY)
    assert 0.5 < first["share"] * HEAVY_EVERY < 2
    assert first["share"] > 4 * second["share"]
    assert first["per_s"]["in_bytes"] / first["per_s"]["in_packets"] == pytest.approx(128, rel=0.01)
    assert [part["error"] for part in result["load_balancers"]] == ["", ""]


@pytest.mark.release
@pytest.mark.discards
def test_an_address_that_is_its_own_source_tells_wrong_ports_from_replies(lab: Lab) -> None:
    edit(lab, partial(re.sub, r"public = (\[.*\])\nsource = .*", r"public = \1\nsource = \1"))
    ctl = Ctl.of(lab)

    def explained(*words: str) -> list[dict[str, Any]]:
        return list(ctl.json("explain", *words)["load_balancers"])

    def sources(client: str, target: str) -> set[str]:
        opened = (part for part in explained(client, target) if part["verdict"] == "opened")
        return {part["headers"][1]["fields"]["source"] for part in opened}

    for version in (4, 6):
        target = clients.endpoint_of(lab, "l4", version)
        host, client = target.rpartition(":")[0], lab.topology.instance("client").address("private", version)
        address = host.strip("[]")
        until(lambda: mismatch(sources(client, target), {address}), STARTS_WITHIN_S, 0.5)  # noqa: B023
        await_programs(lab)
        for part in explained(client, f"{host}:81"):
            assert (part["verdict"], part["side"]) == ("no_service", "public")
            assert f"{address} serves 8080/tcp, 8080/udp" in part["meaning"]
        with clients.flows(lab, target, 1, client="client"):
            parts = ctl.json("flows list --state established --client", client)["load_balancers"]
            flow = next(flow for part in parts for flow in part["flows"])
            node = lab.topology.instance(flow["node"]).address("private", version)
            ends = (
                f"{node}:{NODE_HTTP_PORT}" if version == 4 else f"[{node}]:{NODE_HTTP_PORT}",
                f"{host}:{flow['source_port']}",
            )
            until(lambda: mismatch([part["verdict"] for part in explained(*ends)], ["returned"] * 2), 10)  # noqa: B023
