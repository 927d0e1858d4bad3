"""Measures the CPU time of `gale-ctl status`, by turns with a Python that only imports the same libraries."""

import compileall
import os
import subprocess
import sys
from statistics import median

from gale.errors import LabError
from gale_lab.cluster import Lab
from tests.support.about import ROOT

ROUNDS = {True: 5, False: 31}  # The key is `quick`.
LIBRARIES = "import click, grpc, google.protobuf.descriptor_pool"
FLOORS = {"table": f"{LIBRARIES}, rich.console, rich.table", "json": LIBRARIES}
"""These programs import the libraries that each output format needs."""
GALE_CTL = "from gale.cli.ctl import main; main()"


def cpu_ms(*arguments: str) -> float:
    """Run Python, and return the CPU time of all its threads."""
    with subprocess.Popen([sys.executable, "-P", *arguments], stdout=subprocess.DEVNULL) as process:
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        raise LabError(f"python {' '.join(arguments)} has failed")
    return 1_000 * (usage.ru_utime + usage.ru_stime)


def status_costs(lab: Lab, quick: bool) -> dict[str, dict[str, float]]:
    """Return a row for each output format. The ratio is the median of the ratios of adjacent runs."""
    compileall.compile_dir(ROOT / "gale", quiet=1)  # Installed packages have byte code too.
    server = f"unix:{lab.store.state('lb-0')}.sock"
    rows = {}
    for output, floor in FLOORS.items():
        turns = [
            (cpu_ms("-c", GALE_CTL, "status", "--server", server, "-o", output), cpu_ms("-c", floor))
            for _ in range(ROUNDS[quick])
        ]
        own_ms, floor_ms = map(median, zip(*turns, strict=True))
        rows[f"gale-ctl status -o {output}"] = {
            "CPU, ms": own_ms,
            "importing its libraries, ms": floor_ms,
            "ratio": median(own / bare for own, bare in turns),
        }
    return rows
