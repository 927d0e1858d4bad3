"""Runs the steps of the release check one after another, and prints a table of their results.

A step that has passed is not repeated until a file changes, so an interrupted check continues where it stopped.
"""

import argparse
import hashlib
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from tests.support.release_steps import STEPS, Step

RESULTS = Path("build/release-check")
UNEXCUSED_SKIP = re.compile(r"^SKIPPED (?:.*needs BPF|(?!.*this kernel))", re.MULTILINE)
"""As in CI, only the tests of optional kernel features may be left out."""
COUNTS = re.compile(r"\d+ (?:passed|failed|errors?|skipped)")


class Result(NamedTuple):
    """A Result is the latest outcome of a step. `sources` is a hash of the files that it ran on."""

    verdict: str = "not run"
    seconds: int = 0
    details: str = ""
    sources: str = ""


def sources_hash() -> str:
    """Return a hash of all files that git does not ignore, committed or not, except the stored measurements."""
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", ":!bench/results"]
    digest = hashlib.sha256()
    for name in sorted(subprocess.check_output(listing, text=True).split("\0")):
        if Path(name).is_file():
            digest.update(name.encode() + b"\0" + Path(name).read_bytes())
    return digest.hexdigest()


def stored(name: str, sources: str) -> Result:
    try:
        result = Result(*json.loads((RESULTS / f"{name}.json").read_text()))
    except (OSError, ValueError):
        return Result()
    if result.sources == sources:
        return result
    return result._replace(verdict="outdated", details=f"{result.verdict} before files changed")


def run(name: str, step: Step, sources: str) -> Result:
    """Install what a step needs, and run it. The time of the installation is not counted."""
    log = RESULTS / f"{name}.log"
    files = dict.fromkeys(path.partition("::")[0] for path in step.paths)
    pytest = [sys.executable, "-m", "pytest", "-v", "--durations=20", f"--step={name}", *step.options, *files]
    with log.open("w") as output:
        for command in [*map(str.split, step.installs), step.command or pytest]:
            began_s = time.monotonic()
            # The caller's proxy is for downloads. The clients of a lab must not use it.
            downloads = command is not pytest or "--containers" in command
            env = {key: value for key, value in os.environ.items() if downloads or not key.lower().endswith("_proxy")}
            process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=env, process_group=0
            )
            try:
                if process.wait():
                    break
            except KeyboardInterrupt:
                os.killpg(process.pid, signal.SIGINT)
                process.wait()  # The tests remove their labs.
                raise
    seconds, text = round(time.monotonic() - began_s), log.read_text(errors="replace")
    counts = COUNTS.findall(text.rstrip().rpartition("\n")[2])
    if process.returncode or UNEXCUSED_SKIP.search(text):
        return Result("FAILED", seconds, ", ".join([*counts, f"see {log}"]), sources)
    return Result("passed", seconds, ", ".join(counts), sources)


def main(arguments: Sequence[str], steps: Mapping[str, Step] = STEPS) -> int:
    parser = argparse.ArgumentParser(prog="scripts/release-check", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="STEP", help="a step, or a group such as faults; by default all")
    parser.add_argument("--list", action="store_true", help="only print the table")
    parser.add_argument("--again", action="store_true", help="also repeat the steps that have passed")
    options = parser.parse_args(arguments)
    chosen: dict[str, Step] = {}
    for wanted in options.names or steps:
        group = {name: step for name, step in steps.items() if f"{name}-".startswith(f"{wanted}-")}
        if not group:
            parser.exit(2, f"release-check: there is no step {wanted}; --list shows the steps\n")
        chosen |= group

    RESULTS.mkdir(parents=True, exist_ok=True)
    sources = sources_hash()
    with suppress(KeyboardInterrupt):
        for name, step in chosen.items():
            if not options.list and (options.again or stored(name, sources).verdict != "passed"):
                print(f"running {name}, with its output in {RESULTS / name}.log", flush=True)
                file = RESULTS / f"{name}.json"
                file.unlink(missing_ok=True)
                file.write_text(json.dumps(run(name, step, sources)))

    results = {name: stored(name, sources) for name in chosen}
    for name, (verdict, seconds, details, _) in results.items():
        print(f"{verdict:<9}{name:<28}{seconds // 60:>3}:{seconds % 60:02}  {details}".rstrip())
    passed = sum(result.verdict == "passed" for result in results.values())
    print(f"{passed} of {len(results)} steps have passed.")
    return int(passed < len(results) and not options.list)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    sys.exit(main(sys.argv[1:]))
