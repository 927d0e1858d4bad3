"""Tests which TLS connections are logged as refused."""

import asyncio

from gale.rpc import handshake_failures
from gale.runtime.log import Refusals


async def test_a_source_port_that_is_used_again_later_is_no_refusal(monkeypatch) -> None:
    monkeypatch.setattr(handshake_failures, "SETTLED_S", 0.01)
    monkeypatch.setattr(handshake_failures, "FORGOTTEN_S", 0.01)
    refusals = Refusals("refused")
    failures = handshake_failures.HandshakeFailures(refusals)
    for calls, refused in ((True, 0), (True, 0), (False, 1)):
        failures.arrived()
        await asyncio.sleep(0)
        if calls:
            failures.called("ipv4:10.0.0.2:40000")
        for _ in range(4):
            await asyncio.sleep(0.02)
        assert refusals.count == refused
