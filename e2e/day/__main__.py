"""Runs a day at a small site through gale and through HAProxy, nginx and keepalived, and compares what clients see."""

import argparse
import os
import signal
import sys
import threading
import time
import traceback
from contextlib import closing
from pathlib import Path

from e2e.day import report, rules
from e2e.day.events import EVENTS
from e2e.day.records import Records
from e2e.day.run import run
from e2e.day.schedule import SHORT_MINUTES, Step, plan
from gale_lab import processes
from tests.support import released


def step(text: str) -> Step:
    name, _, seconds = text.partition("=")
    if name not in EVENTS:
        raise argparse.ArgumentTypeError(f"there is no event {name}; use one of {', '.join(EVENTS)}")
    return Step(name, float(seconds)) if seconds else Step(name)


def record(steps: list[Step], version: str, folder: Path) -> Records:
    """Run the day, and store its records even if it ends early."""
    records = Records()
    folder.mkdir(parents=True, exist_ok=True)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    threading.excepthook = lambda failure: records.errors.append("".join(traceback.format_exception(failure.exc_value)))
    if os.getsid(0) == os.getpid():  # Otherwise, the caller's whole session would get the priority.
        processes.raise_priority(os.getpid())
    print(time.strftime("%T"), f"The day has {len(steps)} steps. Its records and logs go to {folder}.", flush=True)
    try:
        with closing(run(steps, version, records, folder)) as periods:
            for period in periods:
                print(time.strftime("%T"), report.progress(records, period), flush=True)
    except BaseException:
        records.errors.append(f"the day ended early: {traceback.format_exc()}")
    (folder / "records.json").write_text(records.to_json())
    return records


def main() -> int:
    parser = argparse.ArgumentParser("python -m e2e.day", description=__doc__)
    parser.add_argument("--minutes", type=float, default=SHORT_MINUTES, help="a day of 10 or more has every event")
    parser.add_argument("--seed", type=int, default=1, help="decides the order of the events")
    parser.add_argument("--events", type=step, nargs="+", help="run just these, as in: reboot night=60 wake")
    parser.add_argument("--upgrade-from", choices=released.COMMITS, help="a long day begins with the latest release")
    parser.add_argument("--folder", type=Path, default=released.ROOT / "build/day", help="for the records and logs")
    parser.add_argument("--judge", action="store_true", help="run nothing, and judge the records in the folder")
    given = parser.parse_args()
    if given.judge:
        records = Records.from_json((given.folder / "records.json").read_text())
    else:
        version = given.upgrade_from or (released.LATEST if given.minutes > SHORT_MINUTES else "")
        records = record(given.events or plan(given.minutes, given.seed), version, given.folder)
    wrong = rules.judge(records)
    print(f"\n{report.summary(records, wrong)}")
    return bool(wrong)


if __name__ == "__main__":
    sys.exit(main())
