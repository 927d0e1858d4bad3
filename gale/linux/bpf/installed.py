"""Finds out whether BCC is installed, without compiling anything."""

import subprocess
import sys
from contextlib import suppress
from functools import cache

from gale.linux.bpf.compiler import NO_BCC


@cache
def why_no_bcc() -> str:
    """Return why the compiler's child process could not import BCC, or an empty string if it can."""
    with suppress(subprocess.TimeoutExpired):
        child = subprocess.run([sys.executable, "-P", "-c", "import bcc"], capture_output=True, timeout=60, check=False)
        if child.returncode:
            reason = child.stderr.decode(errors="replace").strip().rpartition("\n")[2]
            return f"{NO_BCC} ({reason.partition(': ')[2] or reason})"
    return ""
