"""Runs scripts/build with this machine's compiler and Podman."""

import re
from functools import partial
from pathlib import Path

import pytest

from e2e.containers.base import BUILT_WITHIN_S
from e2e.containers.clone import make_repository
from e2e.image.building import BASE, builder
from e2e.image.hosts import IMAGE
from gale.dataplane.programs.builds import all_builds
from tests.support.engines import running

pytestmark = [pytest.mark.release("it builds the image"), pytest.mark.timeout(3600)]

CHECKSUMS_OF_PROGRAMS = "-name '*.bpf.z' -execdir sha256sum {} + | sort"


def test_one_command_builds_a_release_and_compiles_once(tmp_path: Path) -> None:
    clone = make_repository(tmp_path / "clone")
    release = clone / "build/release"
    release.mkdir(parents=True)
    (earlier := release / "gale-0.1-py3-none-any.whl").touch()
    with builder(partial(running, "podman"), tmp_path / "engine", "trixie") as engine:
        for options, complaint in (
            ("--base", "usage: "),
            ("--engine docker", "the image needs Docker or Podman (docker: "),
            ("--base localhost/missing", "podman cannot get the base image localhost/missing"),
        ):
            refusal = engine.shell(f"scripts/build {options}", cwd=clone, check=False)
            assert (refusal.returncode, refusal.stdout, earlier.exists()) == (1, "", True)
            assert complaint in refusal.stderr.splitlines()[-1]

        output = engine.shell(
            f"scripts/build --base {BASE} --no-lintian 2>&1", cwd=clone, within_s=BUILT_WITHIN_S
        ).stdout
        print(output)  # noqa: T201
        checked = engine.shell("sha256sum --check SHA256SUMS", cwd=release).stdout
        assert checked.count(": OK") == len(list(release.iterdir())) - 1 == 6

        needed = engine.shell("dpkg-deb --field gale_*.deb Depends", cwd=release).stdout
        assert not re.search("bpfcc|llvm|clang|linux-libc-dev", needed)
        unpack = f"python3 -m zipfile -e {release}/*.whl wheel; dpkg-deb --extract {release}/gale_*.deb package"
        engine.shell(f"{unpack}; podman rmi {IMAGE}; podman load --input {release}/*.tar", cwd=tmp_path)
        (programs,) = {
            engine.shell(f"{find} {CHECKSUMS_OF_PROGRAMS}", cwd=tmp_path).stdout
            for find in ("find wheel", "find package", f"podman run --rm --network none {IMAGE} find /opt")
        }
    assert len(re.findall(r"BPF programs: \d+ of", output)) == len(programs.splitlines()) >= len(list(all_builds()))
    assert "libbpfcc" not in output
