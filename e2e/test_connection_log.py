"""Tests the connection log with real connections: its records, its search, and what a crash of gale-lb does to it."""

import socket
import stat
from contextlib import ExitStack
from datetime import UTC, datetime
from typing import Any

import pytest

from gale_lab.cluster import Lab
from tests.support.both_ends import SERVICE, Connection, connect_to_each, servers, set_service
from tests.support.connections import web_page
from tests.support.ctl import Ctl
from tests.support.labs import CLUSTER
from tests.support.listed_nodes import relax_checks
from tests.support.waiting import STARTS_WITHIN_S, until, until_equal

OPTIONS = CLUSTER
pytestmark = pytest.mark.release

HISTORY = f"flows history --service {SERVICE}"
UPLOAD = 50_000
GREETING = len(b"hello")


def records(lab: Lab, port: int, *words: str) -> list[dict[str, Any]]:
    """Ask lb-1, although all connections go through lb-0."""
    parts = Ctl.of(lab, "lb-1").json(HISTORY, *words, code=None).get("load_balancers", [])
    return [record for part in parts for record in part["connections"] if record["client_port"] == port]


def wait_for_record(lab: Lab, port: int, expected: tuple[str, int, int], *words: str) -> None:
    def seen() -> list[tuple[str, int, int]]:
        return [(record["ended_by"], record["bytes_in"], record["bytes_out"]) for record in records(lab, port, *words)]

    until_equal(seen, [expected], STARTS_WITHIN_S, 0.2)


def upload_and_close(connection: Connection) -> None:
    connection.client.sendall(bytes(UPLOAD))
    connection.client.shutdown(socket.SHUT_WR)
    while connection.server.recv(UPLOAD):
        pass
    connection.server.close()
    assert not connection.client.recv(1)


def test_each_connection_leaves_one_record_even_while_gale_lb_is_down(lab: Lab) -> None:
    relax_checks(lab)
    with servers(lab, ["node-0"]) as listening, ExitStack() as stack:
        set_service(lab, ["node-0"], "--set log=true --set on_failure=keep --set proxy_protocol=true")
        closed, killed, outliving = (connect_to_each(lab, listening, stack)[0] for _ in range(3))
        address, closed_port = closed.client.getsockname()
        killed_port, outliving_port = (connection.client.getsockname()[1] for connection in (killed, outliving))
        moment = datetime.now(UTC).isoformat()
        wait_for_record(lab, closed_port, ("open", 0, GREETING), "--at", moment)

        upload_and_close(closed)
        Ctl.of(lab)(f"flows kill --client {address}:{killed_port}")
        wait_for_record(lab, closed_port, ("client_closed", UPLOAD, GREETING), "--at", moment, "--client", address)
        wait_for_record(lab, killed_port, ("operator", 0, GREETING))
        assert not records(lab, closed_port, "--until", "1h")

        def unwritten() -> str | None:
            metrics = web_page(lab, "lb-0", "/metrics?nodes=no")
            written = [line.split()[1] for line in metrics.splitlines() if '{outcome="written"}' in line]
            return None if written and float(written[0]) >= 2 else f"two written records, and not {written}"

        until(unwritten, STARTS_WITHIN_S, 0.2)
        lab.kill("lb-0")
        upload_and_close(outliving)
        incomplete = Ctl.of(lab, "lb-1").run(HISTORY, code=1)
        assert "its connections are missing" in " ".join(incomplete.stdout.split())
        lab.start("lb-0")
        wait_for_record(lab, outliving_port, ("client_closed", UPLOAD, GREETING))
        wait_for_record(lab, closed_port, ("client_closed", UPLOAD, GREETING), "--node", "node-0")
        lab.wait_routing(STARTS_WITHIN_S)
    directory = lab.store.state("lb-0") / "connections"
    assert {stat.S_IMODE(path.stat().st_mode) for path in (directory, *directory.iterdir())} == {0o700, 0o600}
