"""Tests three load balancers on the lab's site, with every mode, both IP versions, and clients behind routers."""

import os
import socket
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPResponse, IncompleteRead
from pathlib import Path

import pytest

from gale_lab.cluster import Lab
from gale_lab.site import switch
from tests.support import clients, helpers
from tests.support.clients import MATRIX, MATRIX_IDS, curl_matrix, endpoint_of
from tests.support.connections import open_socket, service_endpoint
from tests.support.faults import HostFaults
from tests.support.floating import wait_for_holder, wait_for_new_holder, wait_for_standbys
from tests.support.labs import SITE

OPTIONS = SITE
CLIENTS = ("east", "west", "client")
SIZE, WINDOW = 1 << 20, 1 << 15
LAST_ACK_S = 0.3


def start_download(lab: Lab, client: str, mode: str, version: int) -> HTTPResponse:
    """Start a download with a small receive window, so that most of the data stays on the node until it is read."""
    endpoint = service_endpoint(lab, lab.options.service(mode).port, version)
    with open_socket(lab, client, endpoint[0]) as connection:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, WINDOW)
        connection.connect(endpoint)
        connection.sendall(b"GET /bytes/%d HTTP/1.1\r\nHost: gale\r\n\r\n" % SIZE)
        download = HTTPResponse(connection)
    download.begin()
    return download


def outcome(download: HTTPResponse) -> str:
    try:
        return "whole" if download.read() == bytes(SIZE) else "other bytes"
    except (OSError, IncompleteRead) as error:
        return repr(error)


@contextmanager
def under_downloads(lab: Lab) -> Iterator[Callable[[], None]]:
    """Start a download from each client in each mode and IP version, and check in the end that all are complete.

    The clients continue to read only when the yielded function is called.
    """
    cases = [(client, *cell) for client in CLIENTS for cell in MATRIX]
    wait_for_standbys(lab)
    with ExitStack() as stack:
        downloads = {case: stack.enter_context(closing(start_download(lab, *case))) for case in cases}
        threads, ends = stack.enter_context(ThreadPoolExecutor(len(cases))), {}
        yield lambda: ends.update({case: threads.submit(outcome, download) for case, download in downloads.items()})
    assert {case: end.result() for case, end in ends.items()} == dict.fromkeys(cases, "whole")
    assert not [port for port, counted in switch.counters(lab.topology).items() if counted.invalid_source]


@pytest.mark.leaves_healthy
@pytest.mark.parametrize(("mode", "version"), MATRIX, ids=MATRIX_IDS)
def test_all_nodes_answer_every_client(lab: Lab, mode: str, version: int) -> None:
    for sender in lab.topology.senders:  # Make them resolve the address again.
        lab.run(sender.name, ["ip", "neighbour", "flush", "all"])
    for client in CLIENTS:
        assert set(clients.curl(lab, endpoint_of(lab, mode, version), 40, client)) == clients.nodes(lab)


@pytest.mark.thorough("needs CAP_SYS_NICE")
@pytest.mark.leaves_healthy
def test_gale_lb_has_the_priority_of_its_systemd_unit(lab: Lab) -> None:
    unit = (Path(__file__).parents[1] / "systemd/gale-lb.service").read_text()
    assert f"Nice={os.getpriority(os.PRIO_PROCESS, lab.running('lb-0')['lb'].pid)}" in unit.splitlines()


@pytest.mark.discards
@pytest.mark.parametrize("routers", [1, pytest.param(2, marks=pytest.mark.release)])
def test_no_download_breaks_when_the_holder_dies(lab: Lab, faults: HostFaults, routers: int) -> None:
    """The load balancers' default route has either one next hop or several."""
    if routers == 1:
        lab.kill("router-1")
    helpers.wait_until_slots_have_learned(lab)
    with under_downloads(lab) as resume_reading:
        holder = wait_for_holder(lab)
        faults.isolate(holder)
        # The switch would flood the clients' last frames to all ports. The new holder must get the nodes' packets
        # first.
        for client in CLIENTS:
            faults.isolate(client)
        resume_reading()
        lab.kill(holder)
        time.sleep(LAST_ACK_S)
        for client in CLIENTS:
            faults.heal(client, lab.topology.instance(client).links[0].interface)
    wait_for_new_holder(lab, holder)
    curl_matrix(lab, 5, *CLIENTS)


@pytest.mark.thorough("another fault")
@pytest.mark.leaves_healthy
@pytest.mark.parametrize("router", ["router-0", pytest.param("router-1", marks=pytest.mark.release)])
def test_no_download_breaks_when_a_router_fails(lab: Lab, router: str) -> None:
    try:
        with under_downloads(lab) as resume_reading:
            lab.kill(router)
            resume_reading()
        curl_matrix(lab, 5, *CLIENTS)
    finally:
        lab.start(router)
