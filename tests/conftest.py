"""Applies the settings and fixtures that all tests share."""

import inspect
import resource
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
import structlog
from hypothesis import HealthCheck, settings

import gale.rpc  # noqa: F401 - before any test imports grpc: it sets what grpc reads from the environment
from tests.support.steady_clock import steady_clock

# Hypothesis must not fail a test because a busy machine is slow. `scripts/test all` selects the profile with new
# examples.
settings.register_profile("gale", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=True)
settings.register_profile("fresh", settings.get_profile("gale"), derandomize=False)
settings.load_profile("gale")

# Loaded programs and their maps stay open for a whole run, and sudo allows only 1,024 files.
resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)

PACKET_TESTS = Path(__file__).with_name("packet")


@pytest.fixture(autouse=True)
def reset_logging() -> Iterator[None]:
    """Reset the logging configuration after each test, because it is global to the process."""
    yield
    structlog.reset_defaults()


@pytest.fixture
async def steady_loop() -> AsyncIterator[None]:
    with steady_clock():
        yield


@pytest.fixture(autouse=True)
def use_steady_clock(request: pytest.FixtureRequest) -> None:
    """Give asynchronous tests the steady clock, except for packet tests, which must agree with the kernel's clock."""
    if inspect.iscoroutinefunction(request.function) and not request.path.is_relative_to(PACKET_TESTS):
        request.getfixturevalue("steady_loop")
