"""Builds gale's image with Docker or Podman, on a base from debootstrap, and caches it outside the clone."""

import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

from e2e.containers.base import BUILT_WITHIN_S, CACHE_DIRECTORY, ROOT, make_minimal
from e2e.containers.machines import uplink
from e2e.image.hosts import IMAGE, Kind, documented, for_engine
from gale_lab import netns
from tests.support.engines import Engine

BASE = "localhost/debian"
_UPLINK_RESOLVER = "10.0.2.3"
_ARCHIVES_KEPT = 4


def built_image(kind: Kind, folder: Path, suite: str | None = None) -> Path:
    """Return an archive of the image that this engine has built on Debian's `suite`, by default its own release.

    It takes the programs that this machine has compiled, and is cached until one of its sources changes.
    """
    suite = suite or kind.suite
    archive = CACHE_DIRECTORY / "images" / str(kind) / f"{suite}-{_digest()}.tar"
    if archive.exists():
        return archive
    archive.parent.mkdir(parents=True, exist_ok=True)
    for old in sorted(archive.parent.iterdir(), key=os.path.getmtime, reverse=True)[_ARCHIVES_KEPT - 1 :]:
        old.unlink()
    sources = copy_sources(folder / "sources")
    command = f"{build_command(kind)} --build-arg GALE_PROGRAMS_FROM={build_wheel(sources).name}"
    unfinished = archive.with_suffix(f".{os.getpid()}")
    with builder(kind.running, folder, suite) as engine:
        engine.shell(command, cwd=sources, within_s=BUILT_WITHIN_S)
        engine.run("save", "--output", unfinished, IMAGE)
    return unfinished.rename(archive)


def build_command(kind: Kind) -> str:
    """Return the manual's command that builds the image, with the base that `builder` provides."""
    return f"{for_engine(kind.engine, documented('every container host'))} --build-arg BASE={BASE}"


@contextmanager
def builder(start: Callable[[str, Path], AbstractContextManager[Engine]], folder: Path, suite: str) -> Iterator[Engine]:
    """Start an engine that reaches the package mirrors, and has Debian's `suite` as the image BASE."""
    base = make_minimal(suite)
    namespace = f"gale-image-build-{os.getpid()}"
    netns.remove(namespace)
    netns.create(namespace)
    try:
        with start(namespace, folder) as engine, uplink(engine.holder_pid):
            engine.path("/etc/resolv.conf").write_text(f"nameserver {_UPLINK_RESOLVER}\n")
            engine.import_image(base, BASE)
            yield engine
    finally:
        netns.remove(namespace)


def copy_sources(folder: Path) -> Path:
    """Copy what the image is built from into a new folder, and return that."""
    shutil.rmtree(folder, ignore_errors=True)
    for path in _sources():
        copy = folder / path.relative_to(ROOT)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, copy, follow_symlinks=False)
    return folder


def build_wheel(sources: Path) -> Path:
    """Build a wheel in a copy of the sources, with this machine's compiler and its cache."""
    build = "from setuptools.build_meta import build_wheel; build_wheel('.')"
    subprocess.run([sys.executable, "-c", build], cwd=sources, check=True, stdout=subprocess.DEVNULL)
    (wheel,) = sources.glob("gale-*.whl")
    return wheel


def _sources() -> Iterator[Path]:
    """Yield the Containerfile, and the files and links that .dockerignore lets it see, except wheels."""
    included = [line[1:] for line in (ROOT / ".dockerignore").read_text().splitlines() if line.startswith("!")]
    for top in (ROOT / name for name in ("Containerfile", ".dockerignore", *included)):
        for path in sorted([top, *top.rglob("*")]):
            if (path.is_file() or path.is_symlink()) and "__pycache__" not in path.parts:
                yield path


def _digest() -> str:
    digest = hashlib.sha256()
    for path in filter(Path.is_file, _sources()):
        digest.update(f"{path.relative_to(ROOT)}\0".encode() + path.read_bytes())
    return digest.hexdigest()[:16]
