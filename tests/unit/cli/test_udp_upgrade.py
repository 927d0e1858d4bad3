"""Tests that --check names the UDP services whose ports a running 0.9 has reused."""

from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path
from threading import Thread

import pytest

from gale.cli.udp_upgrade import udp_upgrade_steps
from gale.config import load_lb
from tests.unit.config.files import MINIMAL_LB

METRICS = """\
gale_build_info{version="%s"} 1
gale_service_ports_reused_total{service="ntp"} 0
gale_service_ports_reused_total{service="sip"} 1200
"""


@pytest.mark.parametrize(("version", "named"), [("0.9.0", ["sip"]), ("0.10.0", [])])
def test_only_a_service_with_reused_ports_needs_a_step(tmp_path: Path, version: str, named: list[str]) -> None:
    (tmp_path / "metrics").write_text(METRICS % version)
    with HTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        (file := tmp_path / "lb.toml").write_text(f"{MINIMAL_LB}\n[web]\nport = {server.server_port}\n")
        config = load_lb(file)
        Thread(target=server.handle_request).start()
        assert [step.split()[4] for step in udp_upgrade_steps(config)] == named
    assert not list(udp_upgrade_steps(config)), "nothing runs there now"
