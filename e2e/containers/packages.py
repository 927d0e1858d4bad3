"""Builds gale's Debian packages on fresh machines, and caches them.

`python -m e2e.containers.packages SUITE` prepares what does not depend on this clone's code: the root file systems and
the package of the previous release.
"""

import shutil
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

from e2e.containers.base import CACHE_DIRECTORY, inside, make_base
from e2e.containers.clone import CLONE, copy_clone, copy_commit, digest
from e2e.containers.doc_commands import GETTING_STARTED, documented
from e2e.containers.machines import Machine
from tests.support.released import COMMITS, PREVIOUS


def present_package(suite: str) -> Path:
    """Build this clone with the commands of GETTING-STARTED.md, unless none of its source files has changed."""
    build = documented(GETTING_STARTED, "admin, in the clone")
    return _built(CACHE_DIRECTORY / "packages" / suite / digest(), suite, copy_clone, build)


def previous_package(suite: str) -> Path:
    """Build the previous release, from the history of this clone."""
    commit = COMMITS[PREVIOUS]
    folder = CACHE_DIRECTORY / "released" / suite / commit
    return _built(folder, suite, partial(copy_commit, commit), "scripts/deb --no-lintian")


def _built(folder: Path, suite: str, copy: Callable[[Machine], Path], build: str) -> Path:
    """Return the package in a folder of the cache. If the folder is missing, first build it on a fresh machine."""
    if not folder.exists():
        with Machine(f"{suite}-{folder.name}", 9, make_base(suite, "fresh")) as builder:
            clone = copy(builder)
            inside(builder.root, f"cd {CLONE}\n{build}")
            shutil.rmtree(folder.parent, ignore_errors=True)
            folder.mkdir(parents=True)
            for built in (clone / "build/deb").glob("*.deb"):
                shutil.copy(built, folder)
    (package_file,) = folder.glob("gale_*.deb")
    return package_file


if __name__ == "__main__":
    make_base(sys.argv[1])
    previous_package(sys.argv[1])
