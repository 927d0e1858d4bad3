"""Runs a module with the BCC of another Debian release as gale's compiler. `scripts/kernel-e2e bcc` starts it.

Usage: python -m e2e.kernel.other_bcc CODENAME MODULE [ARGUMENT...]
"""

import runpy
import shlex
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

from e2e.containers.base import make_minimal
from e2e.kernel.__main__ import in_tree
from gale.linux.bpf import compiler, package_build, program_cache


def main() -> None:
    codename, *sys.argv = sys.argv[1:]
    debian = make_minimal(codename, "bcc", ("python3-bpfcc", "linux-libc-dev"))
    # A package's build identifies BCC by the libraries in /proc/self/maps.
    inside = [*in_tree(debian, Path.cwd(), "/proc"), "/usr/bin/python3", "-B"]
    with tempfile.TemporaryDirectory() as folder:
        python = Path(folder, "python")
        python.write_text(f'#!/bin/sh\nexec {shlex.join(inside)} "$@"\n')
        python.chmod(0o700)
        with (
            patch.object(compiler, "sys", SimpleNamespace(executable=str(python))),
            patch.object(package_build, "sys", SimpleNamespace(executable=str(python), stderr=sys.stderr)),
            patch.object(package_build, "SYSTEM_PYTHON", str(python)),  # It must not fall back to this machine's BCC.
            patch.object(program_cache, "DIRECTORY", Path(debian, "var/cache/gale")),
        ):
            runpy.run_module(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main()
