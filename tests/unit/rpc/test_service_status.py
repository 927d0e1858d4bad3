"""Tests that a service's status shows the keys of its configuration."""

import pytest

from gale.core.health.checks.failed_members import Reasons
from gale.rpc.management.slot_shares import service_statuses
from tests.unit.service_log import Log, file_of


@pytest.mark.parametrize(
    ("keys", "tunnel"),
    [
        ({"target_port": 81, "balance": "least_connections", "proxy_protocol": True, "deny": ["192.0.2.0/24"]}, ""),
        ({"balance": "round_robin", "proxy_protocol": True, "proxy_version": 1}, ""),
        ({"mode": "l3", "tunnel": "ipv6", "affinity": "client", "ports": ["443"], "allow": ["10.0.0.0/8"]}, "ipv6"),
    ],
)
async def test_the_status_has_the_configured_keys(keys: dict[str, object], tunnel: str) -> None:
    written = {"name": "web", "port": 80, "addresses": ["203.0.113.1"], "protocols": ["tcp"], **keys}
    (status,) = await service_statuses(Log(file_of(written)).state, "web", Reasons({}, {}))
    assert {key: getattr(status, key) for key in written} == written
    assert status.tunnel == tunnel
