"""Runs the gate of a release, or other steps of the release check, and prints a table of their results.

A step that has passed is not repeated until one of its inputs or gale's version changes, so an interrupted check
continues where it stopped. The results are kept in tests/release-check.json, and the manual's page
docs/reference/tested.md is generated from them. Commit both.
"""

import argparse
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
from typing import IO, NamedTuple

import gale
from tests.support.release_claims import PAGE, page, selected
from tests.support.release_inputs import RESULTS, RUNNER, changed_since, git, inputs_hash, is_concerned
from tests.support.release_steps import STEPS, Step

LOGS = Path("build/release-check")
INSTALLS_WITHIN_S = 1_800
CLEANS_UP_WITHIN_S = 60
UNEXCUSED_SKIP = re.compile(r"^SKIPPED (?:.*needs BPF|(?!.*this kernel))", re.MULTILINE)
"""As in CI, only the tests of optional kernel features may be left out."""
COUNTS = re.compile(r"\d+ (?:passed|failed|errors?|skipped)")


class Result(NamedTuple):
    """A Result is the latest outcome of a step. `inputs` is a hash of the files that it ran on.

    `passed_on` is the newest version of gale whose last run of the step has passed, and `kernel` is the host's kernel.
    """

    verdict: str = "due"
    seconds: int = 0
    commit: str = ""
    details: str = ""
    inputs: str = ""
    passed_on: str = ""
    kernel: str = ""


def stored() -> dict[str, Result]:
    results = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    return {name: Result(**result) for name, result in results.items()}


def manual_page(results: Mapping[str, Result], steps: Mapping[str, Step]) -> str:
    kernels = {result.kernel for result in results.values() if result.verdict == "passed" and result.kernel}
    return page({name: results.get(name, Result()).passed_on for name in steps}, kernels)


def store(results: Mapping[str, Result]) -> None:
    lines = (f"{json.dumps(name)}: {json.dumps(result._asdict())}" for name, result in sorted(results.items()))
    RESULTS.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def with_version(result: Result, earlier: Result) -> Result:
    """Add the version on which a step has last passed. A failure withdraws the claim only for the present version."""
    if result.verdict == "passed":
        return result._replace(passed_on=gale.__version__, kernel=".".join(re.findall(r"\d+", os.uname().release)[:2]))
    return result if earlier.passed_on == gale.__version__ else result._replace(passed_on=earlier.passed_on)


def current(name: str, steps: Mapping[str, Step]) -> Result:
    result = stored().get(name, Result(details="it has not run yet"))
    if result.verdict == "passed" and result.passed_on != gale.__version__:
        return result._replace(verdict="due", details=f"passed on {result.passed_on}")
    if not result.inputs or result.inputs == inputs_hash(steps[name], steps.values()):
        return result
    return result._replace(verdict="due", details=f"{result.verdict} before its inputs changed")


def execute(command: Sequence[str], output: IO[str], within_s: float, downloads: bool) -> int | None:
    """Run a command, and return its exit code, or None if it had to be stopped at its deadline."""
    # The caller's proxy is for downloads. The clients of a lab must not use it.
    env = {key: value for key, value in os.environ.items() if downloads or not key.lower().endswith("_proxy")}
    process = subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=env, start_new_session=True
    )
    try:
        return process.wait(within_s)
    except subprocess.TimeoutExpired:
        return None
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGINT)  # The tests then remove their labs.
            with suppress(subprocess.TimeoutExpired):
                process.wait(CLEANS_UP_WITHIN_S)
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def run(name: str, steps: Mapping[str, Step]) -> Result:
    """Install what a step needs, and run it. The time of the installation is not counted."""
    step, log = steps[name], LOGS / f"{name}.log"
    inputs = inputs_hash(step, steps.values())
    (commit,) = git("rev-parse", "--short=8", "HEAD")
    if is_concerned(step, changed_since("HEAD")) or git("status", "--porcelain", RUNNER):
        commit += "+changes"
    pytest = [sys.executable, "-m", "pytest", "-v", "--durations=20", f"--step={name}", *step.options, *step.files]
    with log.open("w") as output:
        for install in step.installs:
            if execute(install.split(), output, INSTALLS_WITHIN_S, downloads=True) != 0:
                return Result("FAILED", 0, commit, f"its installation has failed, see {log}", inputs)
        began_s = time.monotonic()
        downloads = bool(step.command) or "--containers" in step.options
        code = execute(step.command or pytest, output, 60 * step.minutes, downloads)
    seconds, text = round(time.monotonic() - began_s), log.read_text(errors="replace")
    details = COUNTS.findall(text.rstrip().rpartition("\n")[2])
    if code is None:
        details.append("stopped at its deadline")
    if inputs != inputs_hash(step, steps.values()):
        details.append("its inputs changed while it ran")
    elif code == 0 and not UNEXCUSED_SKIP.search(text):
        return Result("passed", seconds, commit, ", ".join(details), inputs)
    return Result("FAILED", seconds, commit, ", ".join([*details, f"see {log}"]), inputs)


def conclusion(results: Sequence[Result]) -> str:
    passed = [result for result in results if result.verdict == "passed"]
    text = f"{len(passed)} of {len(results)} steps have passed"
    if not passed:
        return f"{text}."
    commits = list(dict.fromkeys(result.commit for result in passed))
    where = f"commit {commits[0]}" if len(commits) == 1 else f"{len(commits)} different commits"
    return f"{text}, on {where}, in {round(sum(result.seconds for result in passed) / 60)} minutes."


def main(arguments: Sequence[str], steps: Mapping[str, Step] = STEPS) -> int:
    parser = argparse.ArgumentParser(prog="scripts/release-check", description=__doc__)
    parser.add_argument(
        "names", nargs="*", metavar="STEP", help="a step, a group such as faults, or all; by default gate"
    )
    parser.add_argument("--since", metavar="COMMIT", help="choose the steps whose inputs differ from this commit's")
    parser.add_argument("--list", action="store_true", help="run nothing, but print the table and write the page")
    parser.add_argument("--again", action="store_true", help="also repeat the steps that have passed")
    options = parser.parse_args(arguments)
    chosen: dict[str, Step] = {}
    for wanted in options.names or ["all" if options.since else "gate"]:
        names = [wanted] if "-" in wanted and wanted in steps else selected(wanted, steps)
        group = steps if wanted == "all" else {name: steps[name] for name in names}
        if not group:
            parser.exit(2, f"release-check: there is no step {wanted}; --list all shows the steps\n")
        chosen |= group
    if options.since:
        if subprocess.call(["git", "rev-parse", "--quiet", "--verify", options.since], stdout=subprocess.DEVNULL):
            parser.exit(2, f"release-check: git does not know {options.since}; give --since a commit or a branch\n")
        changed = changed_since(options.since)
        chosen = {name: step for name, step in chosen.items() if is_concerned(step, changed)}

    LOGS.mkdir(parents=True, exist_ok=True)
    with suppress(KeyboardInterrupt):
        for name in chosen:
            if not options.list and (options.again or current(name, steps).verdict != "passed"):
                print(f"running {name}, with its output in {LOGS / name}.log", flush=True)
                result = with_version(run(name, steps), stored().get(name, Result()))
                store({other: earlier for other, earlier in stored().items() if other in steps} | {name: result})
    PAGE.write_text(manual_page(stored(), steps))

    results = {name: current(name, steps) for name in chosen}
    for name, (verdict, seconds, commit, details, *_) in results.items():
        times = f"{seconds // 60:>3}:{seconds % 60:02} of {steps[name].minutes:>3g} min"
        print(f"{verdict:<8}{name:<26}{times}  {commit:<8}  {details}".rstrip())
    print(conclusion(list(results.values())))
    return int(any(result.verdict != "passed" for result in results.values()) and not options.list)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    sys.exit(main(sys.argv[1:]))
