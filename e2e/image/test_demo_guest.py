"""Runs scripts/demo in a bare Debian under Docker, with its default capabilities and seccomp profile."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from e2e.containers.base import SUITES
from e2e.containers.clone import make_repository
from e2e.image.building import BASE, builder
from e2e.image.hosts import Kind
from tests.support.engines import Engine
from tests.support.waiting import until

pytestmark = [pytest.mark.release, pytest.mark.timeout(2400)]

WITHIN_S = 1200
ROOT, USER = "docker exec --workdir /gale demo", "docker exec --workdir /gale --user ann demo"
LEFT = (
    f"{ROOT} sh -c 'cat /proc/[0-9]*/comm; ls /tmp ~/.cache/gale/kernels' | grep -E '^(qemu|python|tmp\\.?\\w)' || true"
)


@contextmanager
def container(folder: Path, suite: str) -> Iterator[Engine]:
    """Start the container `demo`, which has a clone in /gale."""
    make_repository(folder / "gale")
    with builder(Kind("docker", "trixie").running, folder, suite) as engine:
        engine.shell(f"docker run --detach --init --name demo {BASE} sleep infinity; docker cp {folder}/gale demo:/")
        yield engine


def assert_passes_in_a_guest(engine: Engine, who: str) -> None:
    shown = engine.shell(f"{who} scripts/demo", within_s=WITHIN_S).stdout
    assert "inside a small guest" in shown
    assert "The demo has passed" in shown


def test_root_can_run_the_demo_and_interrupt_it(tmp_path: Path) -> None:
    with container(tmp_path, SUITES[0]) as engine:
        assert_passes_in_a_guest(engine, ROOT)
        assert engine.shell(LEFT).stdout == ""
        command = engine.command(*ROOT.split(), "setsid", "--wait", "sh", "-c", "echo $$; exec scripts/demo")
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as demo:
            group = int(demo.stdout.readline())
            until(lambda: None if "qemu" in engine.shell(LEFT).stdout else "the guest", 120, pause_s=1)
            engine.shell(f"{ROOT} bash -c 'kill -INT -- -{group}'")
            assert demo.wait(30) == 130
        assert engine.shell(LEFT).stdout == ""


def test_another_user_can_install_gale_ctl_and_run_the_demo(tmp_path: Path) -> None:
    with container(tmp_path, SUITES[1]) as engine:
        engine.shell(f"{ROOT} sh -c 'useradd --create-home ann && chown -R ann /gale'")

        def install_as_advised(script: str) -> None:
            advice = engine.shell(f"{USER} {script}", check=False).stderr.partition("install them with: ")[2]
            assert advice
            engine.shell(f"{ROOT} sh -c '{advice.strip().replace('sudo ', '')} --yes'", within_s=WITHIN_S)

        install_as_advised("scripts/install")
        assert "/gale/.venv/bin/gale-ctl" in engine.shell(f"{USER} scripts/install").stdout
        engine.shell(f"{USER} .venv/bin/gale-ctl config check cmd/lb.toml")
        install_as_advised("scripts/demo")
        assert_passes_in_a_guest(engine, USER)
