"""Imports gale-lb once, then starts it for each line of standard input, the path of a configuration.
The import takes a guest most of a minute.
"""

import os
import signal
import sys
from pathlib import Path

from gale.cli.lb import main as gale_lb
from gale.lb import load_balancer  # noqa: F401

PID_FILE = Path("/run/lb.pid")


def main() -> None:
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # nobody waits for them
    for line in sys.stdin:
        number = os.fork()
        if number == 0:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            gale_lb(["--config", line.strip()])
        PID_FILE.write_text(str(number))


if __name__ == "__main__":
    main()
