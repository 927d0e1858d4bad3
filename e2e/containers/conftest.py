"""Provides fixtures for the tests that boot containers.

These tests take minutes, so they run only on request: `pytest e2e/containers --containers`.
"""

import fcntl
import shutil
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from e2e.containers.base import CACHE_DIRECTORY, SUITES, inside, make_base
from e2e.containers.clone import CLONE, copy_clone, copy_commit, digest
from e2e.containers.doc_commands import GETTING_STARTED, blocks
from e2e.containers.machines import Machine
from e2e.containers.tutorial_cluster import TutorialCluster, tutorial_cluster
from tests.support.released import COMMITS, PREVIOUS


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


@pytest.fixture(scope="session", params=SUITES)
def suite(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="session")
def package(suite: str) -> Path:
    """Build the Debian package of this clone on a fresh machine, with the commands of GETTING-STARTED.md.

    The package is cached until one of its source files changes.
    """
    (build,) = (block.text for block in blocks(GETTING_STARTED) if block.where == ("admin, in the clone",))
    return _built(CACHE_DIRECTORY / "packages" / suite / digest(), suite, copy_clone, build)


@pytest.fixture(scope="session")
def released_package(suite: str) -> Path:
    """Build the Debian package of the previous release, from the history of this clone."""
    commit = COMMITS[PREVIOUS]
    folder = CACHE_DIRECTORY / "released" / suite / commit
    return _built(folder, suite, partial(copy_commit, commit), "scripts/deb --no-lintian")


@pytest.fixture(scope="module")
def cluster(suite: str, package: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[TutorialCluster]:
    """Provide the tutorial's cluster to all tests of a module. Each test leaves it complete and healthy."""
    with tutorial_cluster(suite, package, tmp_path_factory.mktemp("clients")) as made:
        yield made


def _built(folder: Path, suite: str, copy: Callable[[Machine], Path], build: str) -> Path:
    """Return the package in a folder of the cache. If the folder is missing, first build it on a fresh machine."""
    if not folder.exists():
        builder = Machine(f"{suite}-{folder.name}", 9, make_base(suite, "fresh"))
        builder.make()
        try:
            clone = copy(builder)
            inside(builder.root, f"cd {CLONE}\n{build}")
            shutil.rmtree(folder.parent, ignore_errors=True)
            folder.mkdir(parents=True)
            for built in (clone / "build/deb").glob("*.deb"):
                shutil.copy(built, folder)
        finally:
            builder.destroy()
    (package_file,) = folder.glob("gale_*.deb")
    return package_file
