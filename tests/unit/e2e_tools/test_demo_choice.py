"""Tests where scripts/demo runs the cluster, and how the host follows a guest."""

import os
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree

import msgspec
import pytest

from docgen.recording import WIDTH, Recorder, svg
from e2e.kernel.demo import SWITCHES_OFF, follow
from e2e.kernel.demo_guest import Event
from gale.errors import LabError
from gale.linux.bpf.bpf_object import placeholders
from gale_lab.demo.demo import Figure
from gale_lab.demo.scene import Act, Row, Scene

ROOT = Path(__file__).parents[3]
SCENE = Scene(1.0, Act("A <title>"), (Row("lb-0", "active", 5),), (Row("node-0", "healthy", 5),), 5, 9, 0)


def demo(clone: Path, user: int, bpf: str = "", namespaces: str = "", processor: str = "amd64", lacks: str = "") -> str:
    """Run the real script on a machine that is imitated by small programs, and return its output."""
    shutil.copytree(ROOT / "scripts", clone / "scripts")
    files = {
        "scripts/install": "",
        ".venv/bin/gale-lab": 'echo "gale-lab $*"',
        ".venv/bin/python": '[ "$1" != -c ] || exec python3 -B "$@"; echo "python $*"',
        "bin/id": f"echo {user}",
        "bin/apt-get": "exit 1",
        "bin/dpkg": f'[ "$1" != --print-architecture ] || echo {processor}',
        "bin/dpkg-query": f'[ "$3" = "{lacks}" ] || echo installed',
        "bin/apt-cache": "echo '  Candidate: 3.11'",
        "tests/support/machine.py": f"no_bpf = lambda: {bpf!r}; no_namespaces = lambda: {namespaces!r}",
        "tests/__init__.py": "",
        **{f"gale/kernels/linux-image-6.1.0-{name}-amd64/boot": "" for name in ("9", "10", "11-cloud")},
    }
    for name, text in files.items():
        (clone / name).parent.mkdir(parents=True, exist_ok=True)
        (clone / name).write_text(f"#!/bin/sh\n{text}\n")
        (clone / name).chmod(0o755)
    variables = {"PATH": f"{clone}/bin:{os.environ['PATH']}", "XDG_CACHE_HOME": str(clone)}
    done = subprocess.run(
        [clone / "scripts/demo", "--debug"], env=variables, capture_output=True, text=True, check=False
    )
    return done.stdout + done.stderr


def test_a_privileged_machine_needs_no_guest(tmp_path: Path) -> None:
    assert demo(tmp_path, 0) == "gale-lab demo --once --debug\n"


@pytest.mark.parametrize(("user", "bpf", "namespaces"), [(0, "refused", ""), (0, "", "refused"), (1000, "", "")])
def test_any_missing_privilege_selects_the_guest(tmp_path: Path, user: int, bpf: str, namespaces: str) -> None:
    shown = demo(tmp_path, user, bpf, namespaces)
    assert "inside a small guest" in shown
    assert shown.endswith(f"python -m e2e.kernel.demo {tmp_path}/gale/kernels/linux-image-6.1.0-10-amd64 --debug\n")


def test_a_user_is_given_the_command_for_missing_packages(tmp_path: Path) -> None:
    shown = demo(tmp_path, 1000, lacks="qemu-system-x86")
    assert shown.endswith("sudo apt-get install --no-install-recommends qemu-system-x86\n")


def test_another_processor_gets_no_guest(tmp_path: Path) -> None:
    assert demo(tmp_path, 0, "refused", processor="arm64").endswith("in a virtual machine or a privileged container\n")


def followed(screen: Recorder, *events: Event) -> list[Figure]:
    lines = ["[ 1.0] a message of the kernel", *(msgspec.json.encode(event).decode() for event in events), "7"]
    return follow(lambda receive: list(map(receive, lines)), screen)


def test_the_host_shows_the_events_of_the_guest() -> None:
    screen, figures = Recorder(), [Figure("what", "1 s")]
    assert followed(screen, Event(message="Hello."), Event(scene=SCENE), Event(figures=figures)) == figures
    assert screen.frames == [(SCENE, ("Hello.",))]


@pytest.mark.parametrize(("last", "error"), [(Event(error="too slow"), "too slow"), (Event(scene=SCENE), "has ended")])
def test_a_guest_without_figures_has_failed(last: Event, error: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(LabError, match=error):
        followed(Recorder(), last)
    assert "a message of the kernel" in capsys.readouterr().err


def test_the_fixed_switches_exist() -> None:
    assert placeholders().keys() >= set(SWITCHES_OFF)


def test_the_recording_stands_still_on_the_failover() -> None:
    failover = replace(SCENE, lbs=(Row("lb-0", "no power", 0),))
    image = ElementTree.fromstring(svg([(SCENE, []), (failover, []), (SCENE, [])]))
    film = image.find(".//*[@id='film']")
    assert [frame.get("transform") for frame in film] == [f"translate({x})" for x in (-WIDTH, 0, WIDTH)]
    shown = {text for use in film[1] for text in image.find(f".//*[@id='{use.get('href')[1:]}']").itertext()}
    assert shown >= {"A <title>", "no power"}
