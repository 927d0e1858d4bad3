"""Imports gale-lb once, and forks a copy for each line of arguments that it reads from standard input.

This saves time, because the import takes most of a minute in a guest.
"""

import os
import shlex
import signal
import sys
from pathlib import Path

from gale.cli.lb import main as gale_lb
from gale.lb import load_balancer  # noqa: F401

PID_FILE = Path("/run/lb.pid")


def main() -> None:
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # Nothing waits for the children, so let the kernel reap them.
    for line in sys.stdin:
        pid = os.fork()
        if pid == 0:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            gale_lb(shlex.split(line))
        PID_FILE.write_text(str(pid))


if __name__ == "__main__":
    main()
