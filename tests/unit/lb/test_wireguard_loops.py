"""Tests that the loops which keep WireGuard's peers up to date outlive an error of the operating system."""

import asyncio
import errno
from pathlib import Path
from unittest.mock import Mock

import pytest

from gale.core.conditions import warning_texts
from gale.core.state.cluster_state import ClusterState
from gale.lb.network.wireguard import LoadBalancerWireGuard
from gale.node.wireguard import NodeWireGuard
from tests.support.timeouts import eventually

NO_FILES = OSError(errno.EMFILE, "Too many open files")


async def test_a_load_balancer_reports_the_error_and_recovers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gale.lb.network.wireguard.POLL_MS", 0)
    wireguard = LoadBalancerWireGuard(Mock(members=()), "gale-test", tmp_path)
    wireguard._set_peers = Mock(side_effect=NO_FILES)

    def warnings() -> tuple[str, ...]:
        wireguard.advance(ClusterState(), has_log=False)  # Without the interface, the log may never be read.
        return warning_texts(wireguard.failures)

    await eventually(lambda: warnings() == (f"WireGuard peers cannot be set, trying again: {NO_FILES}",))
    wireguard._set_peers = Mock(return_value=())
    await eventually(lambda: not warnings())
    wireguard.close()


async def test_a_node_tries_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gale.node.wireguard.POLL_S", 0)
    wireguard = Mock(_repair=Mock(side_effect=NO_FILES))
    running = asyncio.create_task(NodeWireGuard.keep(wireguard))
    await eventually(lambda: running.done() or wireguard._repair.call_count > 1)
    assert running.cancel()
