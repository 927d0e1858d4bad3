"""Tests that gale-lb --check names the upgrade steps until the new version has run."""

import asyncio
from dataclasses import replace
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path
from threading import Thread

from gale.cli.upgrade_steps import upgrade_steps
from gale.config.lb import parse_lb
from gale.core.config.config_change import FILE, change_of
from gale.core.config.shared_config import SharedConfig
from gale.lb.cluster.peer_file import open_peers
from tests.rpc.box import with_node

LB_TOML = """
public_interface.net_interface_public = "eth0"
load_balancer_quorum.addresses = ["192.168.1.2", "192.168.1.3"]
state.directory = "{}"
web.port = {}
[private_interface]
"""
SERVICES = change_of(
    {
        "service": [
            {"name": "galera", "port": 3306, "check": {"http": "/", "port": 9200}},
            {"name": "prepared", "port": 3307, "check": {"http": "/", "port": 9200}, "on_failure": "reset"},
            {"name": "patroni", "port": 5432, "check": {"http": "/primary", "port": 8008}},
            {"name": "pages", "port": 80, "check": {"http": "/"}},
        ]
    },
    FILE,
    whole=False,
).services
METRICS = 'gale_service_ports_reused_total{service="ntp"} 0\ngale_service_ports_reused_total{service="sip"} 1200\n'


async def test_each_step_is_named_before_the_upgrade_and_none_afterwards(tmp_path: Path) -> None:
    for name, content in {"meta": "", "installation": "1 upgraded\n", "metrics": METRICS}.items():
        (tmp_path / name).write_text(content)
    with HTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as web:
        Thread(target=web.handle_request).start()
        async with with_node(shared=SharedConfig(services=SERVICES), configures=True, directory=tmp_path) as box:
            config = parse_lb(tmp_path, LB_TOML.format(tmp_path, web.server_port))
            config = replace(config, api_socket=None, api_port=int(box.api.address.rpartition(":")[2]))
            steps = await asyncio.to_thread(list, upgrade_steps(config))
            open_peers(tmp_path, ())
            assert not await asyncio.to_thread(list, upgrade_steps(config))
    expected = "turning-tls-on", "cluster admit", "the group gale", "a removed name", "new agents need"
    expected += "service galera keeps", "service sip"
    assert all(words in step for words, step in zip(expected, steps, strict=True)), steps
