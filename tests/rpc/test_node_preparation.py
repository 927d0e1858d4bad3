"""Tests what an agent reports while its machine is being prepared, which can take longer than `checks_timeout`."""

import asyncio
import threading
from dataclasses import replace
from unittest import mock

import pytest

from gale.core.state.cluster_state import Phase
from gale.node.prepare.preparer import Preparer
from gale.rpc.node_service import NodeApi
from tests.rpc.box import SHARED, load_balancer, node
from tests.support.timeouts import WAIT_S, eventually

pytestmark = pytest.mark.thorough("it waits for longer than checks_timeout")


@pytest.mark.parametrize("reloads", [False, True])
async def test_a_node_stays_healthy_while_it_prepares_for_a_change(reloads, monkeypatch):
    began, may_end, prepare = threading.Event(), threading.Event(), Preparer.prepare

    def prepare_slowly(preparer, configs):
        began.set()
        may_end.wait(WAIT_S)
        return prepare(preparer, configs)

    with mock.patch.object(NodeApi, "renew", autospec=True, side_effect=NodeApi.renew) as renew:
        async with load_balancer() as box, node(box.nodes) as session:
            await eventually(lambda: box.phase() is Phase.ROUTING)
            monkeypatch.setattr(Preparer, "prepare", prepare_slowly)
            if reloads:
                session.reload(replace(session._config, services=("default",)))
            renew.call_args.args[0].renew((), ("127.0.0.1",))
            try:
                await eventually(began.is_set)
                await asyncio.sleep(2 * SHARED.health.checks_timeout_ms / 1_000)
                assert box.phase() is Phase.ROUTING
                assert box.consensus.state.nodes["web"].info.services == ()
            finally:
                may_end.set()
            await eventually(lambda: box.consensus.state.nodes["web"].info.services == session._config.services)
