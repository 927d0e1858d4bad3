"""Checks that the systemd units have valid keys, few capabilities, and a tight sandbox."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.timeouts import WAIT_S

ROOT = Path(__file__).parents[3]
UNITS = ("gale-lb", "gale-node", "gale-kubernetes", "gale-wireguard@")
EXPOSURE_MAX = 3.0

needs_systemd = pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd-analyze")


def analysed(folder: Path, unit: str, *command: str) -> subprocess.CompletedProcess[str]:
    """Run systemd-analyze on a copy of a unit that starts /bin/true and names no manual page.

    The copy is needed because gale may not be installed where the tests run.
    """
    for file in (ROOT / "systemd").iterdir():
        text = re.sub(r"/usr/bin/(gale-\w+|wireguard-go)", "/bin/true", file.read_text())
        (folder / file.name).write_text(re.sub(r"^Documentation=.*$", "", text, flags=re.M))
    path = folder / f"{unit}.service"
    environment = {"PATH": os.environ["PATH"], "LC_ALL": "C.UTF-8", "NO_COLOR": "1"}
    analyze = ["systemd-analyze", "--no-pager", *command, str(path)]
    return subprocess.run(analyze, capture_output=True, text=True, check=False, timeout=WAIT_S, env=environment)


@needs_systemd
@pytest.mark.parametrize("unit", [*UNITS, "gale-node-shutdown"])
def test_systemd_knows_every_key(tmp_path: Path, unit: str) -> None:
    result = analysed(tmp_path, unit, "verify", "--man=no")
    complaints = [line for line in result.stderr.splitlines() if f"{unit}.service" in line]
    assert not complaints


@needs_systemd
@pytest.mark.parametrize("unit", UNITS)
def test_the_sandbox_is_tight(tmp_path: Path, unit: str) -> None:
    output = analysed(tmp_path, unit, "security", "--offline=true").stdout
    match = re.search(r"Overall exposure level for \S+: ([\d.]+)", output)
    assert match, output
    assert float(match[1]) <= EXPOSURE_MAX


@pytest.mark.parametrize("unit", UNITS)
def test_a_unit_gets_only_network_and_bpf_capabilities(unit: str) -> None:
    lines = (ROOT / f"systemd/{unit}.service").read_text().splitlines()
    ambient, bounding = (
        next(line.partition("=")[2].split() for line in lines if line.startswith(key))
        for key in ("AmbientCapabilities=", "CapabilityBoundingSet=")
    )
    assert ambient == bounding
    assert set(ambient) <= {"CAP_BPF", "CAP_PERFMON", "CAP_NET_ADMIN", "CAP_NET_RAW", "CAP_NET_BIND_SERVICE"}
    assert "User=gale" in lines
