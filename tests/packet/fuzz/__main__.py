"""Send random frames through the packet path, and compare each result with the oracle's.

On a difference, print the seed, the epoch and the shortest sequence of frames that shows it, and exit with code 1.
"""

import argparse
import os
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

from gale.linux.bpf.compiler import source
from tests.packet.fuzz.harness import Harness
from tests.packet.fuzz.runner import EPOCH, Fuzzer
from tests.packet.fuzz.scenarios import SCENARIOS

ROOT = Path(__file__).parents[3]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--inputs", type=int, default=2_000_000, help="how many frames to send")
    parser.add_argument("--seed", type=int, default=1, help="the seed from which all frames are generated")
    parser.add_argument("--epoch", type=int, help="run only this epoch")
    parser.add_argument("--jobs", type=int, default=len(os.sched_getaffinity(0)), help="how many processes to run")
    parser.add_argument(
        "--scenario", choices=SCENARIOS, default="all", help="which configuration the load balancer has"
    )
    parser.add_argument("--share", type=int, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.epoch is not None:
        return run_epochs(arguments.scenario, arguments.seed, range(arguments.epoch, arguments.epoch + 1))
    epochs = -(-arguments.inputs // EPOCH)
    if arguments.share is not None:
        return run_epochs(arguments.scenario, arguments.seed, range(arguments.share, epochs, arguments.jobs))
    return run_in_parallel(arguments.scenario, arguments.seed, arguments.inputs, arguments.jobs)


def run_in_parallel(scenario: str, seed: int, inputs: int, jobs: int) -> int:
    """Share the epochs among processes, each on its own CPU. If one fails, the others are stopped."""
    cpus = sorted(os.sched_getaffinity(0))
    command = [
        sys.executable,
        "-m",
        "tests.packet.fuzz",
        "--scenario",
        scenario,
        "--seed",
        str(seed),
        "--inputs",
        str(inputs),
    ]
    shares = []
    for share in range(jobs):
        pinned = ["taskset", "-c", str(cpus[share % len(cpus)])]
        shares.append(subprocess.Popen([*pinned, *command, "--jobs", str(jobs), "--share", str(share)], cwd=ROOT))
    status = 0
    for process in shares:
        if process.wait() and not status:
            status = process.returncode
            for other in shares:
                other.terminate()
    return status


def repeat_command(scenario: str, seed: int, epoch: int) -> str:
    """Return the command that repeats an epoch."""
    return f"again: python -m tests.packet.fuzz --scenario {scenario} --seed {seed} --epoch {epoch}"


def run_epochs(scenario: str, seed: int, epochs: range) -> int:
    """Run epochs in this process, print the result, and return the exit code."""
    begin = time.monotonic()
    fuzzer = Fuzzer(Harness(SCENARIOS[scenario].settings, source()), seed, SCENARIOS[scenario])
    compiled = time.monotonic()
    for number in epochs:
        if failure := fuzzer.epoch(number):
            print(failure)
            print(repeat_command(scenario, seed, number))
            return 1
    elapsed = time.monotonic() - compiled
    print(
        f"{fuzzer.inputs} inputs in {elapsed:.1f} s, {fuzzer.inputs / elapsed:.0f}/s; "
        f"ready after {compiled - begin:.1f} s"
    )
    print(f"{fuzzer.opened} flows, of which {fuzzer.moved} got another port than their client's though it was free")
    print(", ".join(f"{name} {count}" for name, count in Counter(fuzzer.verdicts).most_common()), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
