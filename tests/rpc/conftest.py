"""Provides fixtures for all tests of the API."""

import math

import pytest


@pytest.fixture(autouse=True)
def _no_wait_for_checks(monkeypatch):
    """The test load balancer probes no servers, so `service set` would wait for results that never come."""
    monkeypatch.setattr("gale.cli.subcommands.serving.FIRST_CHECKS_S", 0)


@pytest.fixture(autouse=True)
def _no_clock_steps(monkeypatch):
    """The steady clock skips stalls of the process, which gale would take for a step of the wall clock."""
    monkeypatch.setattr("gale.core.replication.cluster_time.STEP_MS", math.inf)
