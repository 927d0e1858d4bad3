"""Provides fixtures for tests on existing machines, such as Vagrant's or those of `make e2e-containers`.

Run them with `pytest e2e/hosts --inventory ansible/e2e-hosts.ini`.
"""

from pathlib import Path

import pytest

from e2e.hosts.hosts import Inventory
from tests.support.waiting import until

HEALTHY_WITHIN_S = 120.0


@pytest.fixture(scope="session", autouse=True)
def _machine() -> None:
    """These tests change nothing on the machine that runs them. They need only a user whose SSH keys are accepted."""


@pytest.fixture
def cluster(request: pytest.FixtureRequest) -> Inventory:
    """Wait until all machines are up and all nodes receive traffic, whatever the previous test did."""
    machines = Inventory.read(Path(request.config.getoption("--inventory")))
    until(machines.missing, HEALTHY_WITHIN_S)
    return machines
