"""What a measurement was taken on, for the "about" of its file of results, so that a figure never stands alone."""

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
ROOT = Path(__file__).parent.parent
RESULTS = ROOT / "bench/results"
UNSUPPORTED_EXIT_CODE = 77
"""The exit code of a part that this machine cannot measure."""
QUIET_CORES = 0.2

About = dict[str, Any]


def about(command: str, versions: Mapping[str, str] | None = None) -> About:
    """`versions`: of what took part beside gale and its libraries, by name."""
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
        "command": command,
    }


def is_quiet() -> bool:
    """Whether the machine comes to rest within some seconds. The kernel needs them to take a lab apart."""
    for _ in range(10):
        idle_s, began_s = _idle_s(), time.monotonic()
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
        changed = git("--no-optional-locks", "status", "--porcelain", "gale", "bpf", "bench", ":!bench/results")
        return git("rev-parse", "--short", "HEAD") + " with changes" * bool(changed)
    except (OSError, subprocess.CalledProcessError):
        return "unknown"


def _processor() -> str:
    found = re.search(r"^model name\s*:\s*(.*)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    return found[1].strip() if found else platform.machine()
