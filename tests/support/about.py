"""Describes the machine and the software of a measurement, for the "about" key of its result file."""

import os
import platform
import re
import subprocess
import time
from collections.abc import Mapping
from importlib.metadata import version
from pathlib import Path
from typing import Any

from gale import __version__

LIBRARIES = ("grpcio", "pysyncobj", "uvloop")
ROOT = Path(__file__).parents[2]
RESULTS = ROOT / "bench/results"
QUIET_CORES = 0.2

About = dict[str, Any]


def about(command: str, versions: Mapping[str, str] | None = None, *, quick: bool = False) -> About:
    """Return the description of a run of `command`. `versions` adds other programs that took part, by name."""
    libraries = {name: version(name) for name in LIBRARIES}
    system = platform.freedesktop_os_release()["PRETTY_NAME"].partition(" (")[0]
    return {
        "version": __version__,
        "commit": _commit(),
        "date": time.strftime("%Y-%m-%d", time.gmtime()),
        "machine": f"{os.cpu_count()} cores, {_processor()}",
        "kernel": ".".join(platform.release().split(".")[:2]),
        "system": system,
        "versions": {"Python": platform.python_version(), **libraries, **(versions or {})},
        "command": f"{command} --quick" if quick else command,
    }


def is_quiet() -> bool:
    """Return whether the machine becomes idle within 20 seconds. The kernel needs some time to remove a large lab."""
    for _ in range(40):
        idle_s = _idle_s()
        began_s = time.monotonic()
        time.sleep(0.5)
        if (os.cpu_count() or 1) - (_idle_s() - idle_s) / (time.monotonic() - began_s) < QUIET_CORES:
            return True
    return False


def _idle_s() -> float:
    return sum(map(int, Path("/proc/stat").read_text().split()[4:6])) / os.sysconf("SC_CLK_TCK")


def _commit() -> str:
    def git(*words: str) -> str:
        return subprocess.check_output(["git", *words], cwd=ROOT, text=True, stderr=subprocess.DEVNULL).strip()

    try:
        changed = git("--no-optional-locks", "status", "--porcelain", "gale*", "bpf", "bench", ":!bench/results")
        commit = git("rev-parse", "--short", "HEAD")
        return f"{commit} with changes" if changed else commit
    except (OSError, subprocess.CalledProcessError):
        return "unknown"


def _processor() -> str:
    model = re.search(r"^model name\s*:\s*(.*)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    return model[1].strip() if model else platform.machine()
