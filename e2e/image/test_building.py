"""Builds the image as the manual says, so that the BPF programs are compiled inside a container."""

import re
import zipfile
from pathlib import Path

import pytest

from e2e.containers.base import BUILT_WITHIN_S
from e2e.image.building import BASE, build_command, builder, copy_sources
from e2e.image.hosts import IMAGE, KINDS, Kind, documented, for_engine
from gale.dataplane.programs.builds import all_builds
from tests.support.engines import Engine

pytestmark = [pytest.mark.release("it builds the image"), pytest.mark.timeout(3600)]

EXPORT = f"{for_engine('podman', documented('a clone without apt'))} --build-arg BASE={BASE}"
ONLY_THE_SMALLEST = '\ndef all_builds():\n    yield source("node/decap.c"), []\n'
HAS_PROGRAMS = "from gale.dataplane.programs.builds import why_unavailable; assert not why_unavailable()"


def count_compiled(engine: Engine, command: str, sources: Path) -> int:
    """Run a build, and return how many compilations it has reported."""
    output = engine.shell(f"{command} 2>&1", cwd=sources, within_s=BUILT_WITHIN_S).stdout
    return len(re.findall(r"BPF programs: \d+ of \d+ compiled", output))


def append(file: Path, text: str) -> None:
    file.write_text(file.read_text() + text)


def run_python(engine: Engine, code: str) -> None:
    engine.run("run", "--rm", "--network", "none", IMAGE, "/opt/gale/bin/python", "-c", code)


def test_a_plain_clone_builds(tmp_path: Path) -> None:
    """Podman builds the wheel as for Red Hat, and then the image. Together they compile each program once."""
    kind, sources = Kind("podman", "bookworm"), copy_sources(tmp_path / "sources")
    with builder(kind.running, tmp_path, "trixie") as engine:
        compiled = count_compiled(engine, EXPORT, sources)
        (wheel,) = (sources / "build/wheel").iterdir()
        assert compiled == len(list(zipfile.Path(wheel, "gale/compiled/").iterdir())) >= len(list(all_builds()))
        assert count_compiled(engine, build_command(kind), sources) == 0
        run_python(engine, HAS_PROGRAMS)


@pytest.mark.parametrize("kind", KINDS, ids=str)
def test_only_a_change_of_the_programs_compiles_again(kind: Kind, tmp_path: Path) -> None:
    sources, command = copy_sources(tmp_path / "sources"), build_command(kind)
    append(sources / "gale/dataplane/programs/builds.py", ONLY_THE_SMALLEST)
    (sources / "gale-0.1-py3-none-any.whl").write_text("A wheel that nobody has named is not used.")
    with builder(kind.running, tmp_path, kind.suite) as engine:
        assert count_compiled(engine, command, sources) == 1

        append(sources / "gale/core/config/shared_config.py", "ADDED = 1\n")
        append(sources / "docs/INSTALLING.md", "This is new.\n")
        assert count_compiled(engine, command, sources) == 0
        run_python(engine, f"{HAS_PROGRAMS}; from gale.core.config.shared_config import ADDED")
        if kind.engine == "podman":
            assert count_compiled(engine, f"rm /usr/bin/apt-get; {EXPORT}", sources) == 0
            assert [file.suffix for file in (sources / "build/wheel").iterdir()] == [".whl"]

        append(sources / "bpf/node/decap.c", "#error This is new.\n")
        failed = engine.shell(f"{command} 2>&1", cwd=sources, check=False)
        assert failed.returncode
        assert "error: This is new." in failed.stdout
