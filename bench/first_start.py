"""Measures the CPU seconds that gale-lb needs from its very first start until a client gets a reply through it.

It compares an installed package, which contains the compiled programs, with a clone, which has to compile them. Each
start has an empty state directory and an empty program cache. The time of the compiler's process is included.
"""

import argparse
import compileall
import os
import shutil
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import click

from bench.figures import report
from gale.dataplane.programs.builds import all_builds
from gale.errors import LabError
from gale.linux.bpf import program_cache, shipped
from gale.linux.bpf.package_build import compile_into
from gale_lab import processes
from gale_lab.cluster import Lab
from gale_lab.options import LabOptions
from gale_lab.topology import CLIENTS_PORT
from tests.support.about import ROOT

AIM_S = 2
ROUNDS = 3
TIMEOUT_S = 300
MEASURED = "lb-1"
OPTIONS = LabOptions(load_balancers=2, members=1, nodes=1, agentless=True)
"""The lab does not start the second load balancer, so the benchmark can."""


def install(folder: Path, *, with_programs: bool) -> None:
    """Put gale into a folder as pip would, with byte code."""
    shutil.copytree(ROOT / "gale", folder / "gale", ignore=shutil.ignore_patterns("__pycache__"))
    compileall.compile_dir(folder, quiet=1)
    if with_programs:
        compile_into(folder / "gale" / shipped.DIRECTORY.name, all_builds())


def cpu_seconds(pid: int) -> float:
    """Return the user and system time of a process and of its children that have ended."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")


def first_start(installation: Path) -> float:
    """Start gale-lb from this folder in a new lab, and return its CPU seconds at the first reply."""
    lab = Lab("gale-bench-start")
    lab.down()
    lab.up(OPTIONS)
    try:
        lab.kill("lb-0")
        lab.configure(MEASURED, members=[MEASURED])
        machine = lab.topology.instance(MEASURED)
        empty_cache = f'mount --mkdir -t tmpfs -o mode=700 tmpfs {program_cache.DIRECTORY} && exec "$@"'
        gale_lb = [sys.executable, "-P", "-m", "gale.cli.lb", "--config", str(lab.store.config(MEASURED))]
        command = ["unshare", "--mount", "sh", "-c", empty_cache, "sh", *gale_lb]
        process = processes.spawn(
            machine.namespace, command, lab.store.log(MEASURED), {"PYTHONPATH": str(installation)}
        )
        request = ["curl", "--silent", "--max-time", "0.5", f"http://{machine.public}:{CLIENTS_PORT}/"]
        deadline_s = time.monotonic() + TIMEOUT_S
        while "node-0" not in lab.run("client", request).stdout:
            if not processes.alive(process) or time.monotonic() > deadline_s:
                raise LabError(f"gale-lb does not forward: {lab.log(MEASURED)}")
            time.sleep(0.05)
        return cpu_seconds(process.pid)
    finally:
        lab.down()


def measure(rounds: int) -> Iterator[dict[str, dict[str, float]]]:
    """Start a package and a clone in turn, and yield their median CPU seconds beside the aim."""
    with TemporaryDirectory() as folder:
        package, clone = Path(folder, "package"), Path(folder, "clone")
        install(package, with_programs=True)
        install(clone, with_programs=False)
        turns = [(first_start(package), first_start(clone)) for _ in range(rounds)]
    package_s, clone_s = map(median, zip(*turns, strict=True))
    yield {"CPU time until the first reply, s": {"aim for a package": AIM_S, "package": package_s, "clone": clone_s}}
    click.echo(f"package: at most {AIM_S} s, {'reached' if package_s <= AIM_S else 'MISSED'}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="only one round")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also write the figures there")
    arguments = parser.parse_args()
    rounds = 1 if arguments.quick else ROUNDS
    report(measure(rounds), arguments.json, rounds)


if __name__ == "__main__":
    main()
