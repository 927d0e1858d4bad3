"""Settings for all tests."""

import inspect
import resource
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
import structlog
from hypothesis import HealthCheck, settings

import gale.rpc  # noqa: F401 - before any test imports grpc: it sets what grpc reads from the environment
from tests.steady_clock import steady_clock

# A busy machine is slow, not wrong. `scripts/test all` chooses the profile with new examples.
settings.register_profile("gale", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=True)
settings.register_profile("fresh", settings.get_profile("gale"), derandomize=False)
settings.load_profile("gale")

# Loaded programs and their maps stay open for a whole run, and sudo allows only 1,024 files.
resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)

PACKET_TESTS = Path(__file__).with_name("packet")


@pytest.fixture(autouse=True)
def reset_logging() -> Iterator[None]:
    """The log's configuration is one for the whole process. It ends with the test that changed it."""
    yield
    structlog.reset_defaults()


@pytest.fixture
async def steady_loop() -> AsyncIterator[None]:
    with steady_clock():
        yield


@pytest.fixture(autouse=True)
def use_steady_clock(request: pytest.FixtureRequest) -> None:
    """Tests in an event loop get the steady clock. Packet tests share the kernel's."""
    if inspect.iscoroutinefunction(request.function) and not request.path.is_relative_to(PACKET_TESTS):
        request.getfixturevalue("steady_loop")
