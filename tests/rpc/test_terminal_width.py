"""Tests that no command's table breaks at 80 columns, while a load balancer and a node are down."""

from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest
from rich.table import Table

from gale.cli import terminal
from gale.config import EffectiveConfig
from gale.core.config.shared_config import HealthPolicy
from gale.core.state.cluster_state import NodeInfo, Phase
from gale.types import Counters, Flow, Traffic
from tests.rpc.box import ADDRESS, GONE, load_balancer, node
from tests.rpc.ctl import run_ctl
from tests.rpc.floating import FLOATING, PUBLIC
from tests.rpc.surface import COMMANDS
from tests.support.terminal import on_terminal
from tests.support.timeouts import eventually

LONG_NAME = "database-replica-3.frankfurt.internal.example.com"
CLIENT = "2001:db8:1234:5678:9abc:def0:1234:5678"


@pytest.mark.thorough("it runs every command")
@pytest.mark.timeout(300)
async def test_every_table_fits_80_columns_and_loses_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tables: list[Table] = []

    def collect(shown, again: bool) -> str:
        tables.extend(piece for piece in shown if isinstance(piece, Table))
        return ""

    monkeypatch.setattr(terminal, "render_text", collect)
    shared = replace(FLOATING, health=HealthPolicy(1, 600_000))
    in_force = EffectiveConfig({"a": "1"}, "hash", {"b": "long " * 40})
    async with (
        load_balancer((ADDRESS, GONE), shared=shared, in_force=in_force, configures=True, directory=tmp_path) as box,
        node(box.nodes),
    ):
        await eventually(lambda: box.phase() is Phase.ROUTING and box.consensus.state.config_in_log)
        dead = NodeInfo(LONG_NAME, "192.168.100.200")
        await eventually(lambda: box.gate.check(dead, serving=True).phase == "routing")
        box.gate.check(dead, serving=False, reason="GET /health: the answer is 503 Service Unavailable")
        await eventually(lambda: box.phase(LONG_NAME) is Phase.FAILED)
        much = Traffic(*[10**15] * 5)
        box.dataplane.counted = Counters({"forwarded": 10**15}, {"default": much}, {1: much, 2: much})
        box.dataplane.flows.all = [Flow(CLIENT, 65_000, "tcp", "default", PUBLIC, 8080, 2, 5, "established", 0.1)]
        for line in ("status --details", f"node show {LONG_NAME}", *COMMANDS):
            if "--wait" not in line:  # That would wait for the load balancer that is down.
                await run_ctl(box, line.replace("FOLDER", str(tmp_path)))
    assert len(tables) > 25
    for table in tables:
        narrow, wide = on_terminal([table], 80), on_terminal([table], 1_000)
        assert max(map(len, narrow.splitlines()), default=0) <= 80, narrow
        values = "".join(wide.splitlines()[table.show_header :]).replace(" ", "")
        assert not Counter(values) - Counter(narrow), narrow
