"""Run the benchmarks, store each result in bench/results/, and update the tables in the documents.

Results of `--quick` or of a busy machine go to build/bench/ instead and change no document. If one benchmark fails, the
others still run.
"""

import argparse
import json
import signal
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.about import RESULTS, ROOT, about, is_quiet

PARTS = {
    "capacity": 520,
    "failover": 420,
    "dns": 350,
    "idle": 170,
    "packet": 340,
    "control": 350,
    "scale": 270,
    "cluster_size": 200,
    "sustained": 6_900,
}
"""PARTS maps each benchmark's module to its usual duration in seconds on two cores.

Every benchmark is a program that accepts `--json FILE` and `--quick`. growth.py and table_occupancy.py are tools for
tuning, whose results are not stored. The other modules of bench/ build labs, generate load, or turn the stored results
into tables and a chart (page.py). e2e/comparison operates the products that are compared.
"""
TRIALS = ROOT / "build/bench"
STORED = "stored"
GRACE_S = 30


def main() -> int:
    """Run the requested benchmarks, and return a true value if one of them has to be measured again."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"what to run, by default all: {', '.join(PARTS)}")
    parser.add_argument("--quick", action="store_true", help="only check that the benchmarks run")
    parser.add_argument("--without", nargs="+", default=[], metavar="PART", help="skip these benchmarks")
    arguments = parser.parse_args()
    if unknown := {*arguments.parts, *arguments.without} - set(PARTS):
        parser.error(f"no part {', '.join(sorted(unknown))}; there are {', '.join(PARTS)}")
    # Otherwise the benchmarks could inherit an ignored SIGINT from the shell.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    outcomes = {}
    for part in dict.fromkeys(arguments.parts or PARTS):
        if part not in arguments.without:
            print(f"=== {part}", flush=True)
            began_s = time.monotonic()
            outcomes[part] = measure(part, arguments.quick)
            print(f"=== {part}: {outcomes[part]}, {time.monotonic() - began_s:.0f} s", flush=True)
    unwritten = False
    if not arguments.quick:
        unwritten = subprocess.run([sys.executable, "-m", "bench.page"], check=False).returncode != 0
    if again := [part for part, outcome in outcomes.items() if outcome != STORED]:
        print(f"=== to measure again: python -m bench {' '.join(again)}")
    return bool(again or unwritten)


def measure(part: str, quick: bool) -> str:
    """Run one benchmark, store its result, and describe the outcome.

    The previous result in bench/results/ is replaced only by a full run on a quiet machine.
    """
    command = ["-m", f"bench.{part}"]
    if quick:
        command.append("--quick")
    metadata = about(" ".join(["python", *command]))
    timed = not quick
    busy = timed and not is_quiet()
    with TemporaryDirectory() as folder:
        file = Path(folder, "result.json")
        code = run([sys.executable, *command, "--json", str(file)], 4 * PARTS[part] + GRACE_S if timed else None)
        if code:
            return f"FAILED with exit code {code}"
        try:
            result = json.loads(file.read_text())
        except (OSError, ValueError):
            return "FAILED without a result"
    busy = busy or (timed and not is_quiet())
    result = result if isinstance(result, dict) else {"results": result}
    metadata["versions"] |= result.pop("about", {}).get("versions", {})
    metadata["trial"] = quick or busy
    directory = TRIALS if metadata["trial"] else RESULTS
    directory.mkdir(parents=True, exist_ok=True)
    (directory / f"{part}.json").write_text(json.dumps({"about": metadata, **result}, indent=1) + "\n")
    return f"BUSY machine, so the result is only in {TRIALS}" if busy else STORED


def run(command: list[str], within_s: float | None) -> int:
    """Run a command and return its exit code. After a timeout it gets SIGINT first, so that it can remove its lab."""
    with subprocess.Popen(command) as process:
        for wait_s, stop in ((within_s, signal.SIGINT), (GRACE_S, signal.SIGKILL)):
            try:
                return process.wait(wait_s)
            except subprocess.TimeoutExpired:
                print(f"still running after {wait_s} s, sending {stop.name}", flush=True)
                process.send_signal(stop)
        return process.wait()


if __name__ == "__main__":
    sys.exit(main())
