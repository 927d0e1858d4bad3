"""Provides fixtures for the tests that boot containers.

These tests take minutes, so they run only on request: `pytest e2e/containers --containers`.
"""

import fcntl
from collections.abc import Iterator
from pathlib import Path

import pytest

from e2e.containers.base import CACHE_DIRECTORY
from e2e.containers.packages import present_package, previous_package
from e2e.containers.tutorial_cluster import TutorialCluster, tutorial_cluster


@pytest.fixture(scope="session", autouse=True)
def _only_one_run() -> Iterator[None]:
    """Refuse to run beside other container tests, which use the same bridges and disks."""
    CACHE_DIRECTORY.mkdir(parents=True, exist_ok=True)
    with (CACHE_DIRECTORY / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            pytest.exit(f"other container tests are using {CACHE_DIRECTORY}: wait until they have ended")
        yield


@pytest.fixture(scope="session")
def suite(request: pytest.FixtureRequest) -> str:
    """Return the machines' Debian release. Only tests to which it matters choose one or several, as a parameter."""
    return str(getattr(request, "param", "bookworm"))


@pytest.fixture(scope="session")
def package(suite: str) -> Path:
    return present_package(suite)


@pytest.fixture(scope="session")
def released_package(suite: str) -> Path:
    return previous_package(suite)


@pytest.fixture(scope="module")
def cluster(suite: str, package: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[TutorialCluster]:
    """Provide the tutorial's cluster to all tests of a module. Each test leaves it complete and healthy."""
    with tutorial_cluster(suite, package, tmp_path_factory.mktemp("clients")) as made:
        yield made
