"""Runs a day at a small site through gale and through HAProxy, nginx and keepalived, and compares what clients see.

With --bgp, the day takes place at a second site, where three load balancers are active behind a router.
"""

import argparse
import os
import re
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

from e2e.day import report, rules
from e2e.day.bgp import report as bgp_report
from e2e.day.bgp import rules as bgp_rules
from e2e.day.bgp import schedule as bgp_schedule
from e2e.day.bgp.events import EVENTS as BGP_EVENTS
from e2e.day.bgp.records import RoutedRecords
from e2e.day.bgp.routing import DAEMONS
from e2e.day.bgp.run import run as run_bgp
from e2e.day.events import EVENTS
from e2e.day.records import Period, Records
from e2e.day.run import run
from e2e.day.schedule import SHORT_MINUTES, Step, plan
from gale_lab import processes
from tests.support import released


def record(periods: Iterator[Period], progress: Callable[[Period], str], records: Records, folder: Path) -> None:
    """Run the day, and store its records even if it ends early."""
    folder.mkdir(parents=True, exist_ok=True)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    threading.excepthook = lambda failure: records.errors.append("".join(traceback.format_exception(failure.exc_value)))
    if os.getsid(0) == os.getpid():  # Otherwise, the caller's whole session would get the priority.
        processes.raise_priority(os.getpid())
    try:
        with closing(periods):
            for period in periods:
                print(time.strftime("%T"), progress(period), flush=True)
    except BaseException:
        records.errors.append(f"the day ended early: {traceback.format_exc()}")
    (folder / "records.json").write_text(records.to_json())


def main() -> int:
    parser = argparse.ArgumentParser("python -m e2e.day", description=__doc__)
    parser.add_argument("--bgp", choices=DAEMONS, help="use the site with BGP, with this daemon on the load balancers")
    parser.add_argument("--minutes", type=float, help="the pair's day has every event if it lasts 10 or more")
    parser.add_argument("--seed", type=int, default=1, help="decides the order of the events")
    parser.add_argument("--events", nargs="+", default=[], help="run just these, as in: reboot night=60 wake")
    parser.add_argument("--upgrade-from", choices=released.COMMITS, help="the pair's long day begins with the latest")
    parser.add_argument("--folder", type=Path, help="for the records and logs, instead of one in build/")
    parser.add_argument("--judge", action="store_true", help="run nothing, and judge the records in the folder")
    given = parser.parse_args()
    if given.bgp:
        if given.minutes:
            parser.error("the day with BGP has a fixed length: leave --minutes out, or use --events")
        records, judge, tables = RoutedRecords(), bgp_rules.judge, bgp_report
        events, usual_step, run_day = BGP_EVENTS, bgp_schedule.step, partial(run_bgp, given.bgp)
        whole_day, version = bgp_schedule.plan(given.seed), given.upgrade_from or ""
    else:
        records, judge, tables = Records(), rules.judge, report
        events, usual_step, run_day = EVENTS, Step, run
        minutes = given.minutes or SHORT_MINUTES
        whole_day = plan(minutes, given.seed)
        version = given.upgrade_from or (released.LATEST if minutes > SHORT_MINUTES else "")
    steps = []
    for name, _, seconds in (text.partition("=") for text in given.events):
        if name not in events or not re.fullmatch(r"(\d+\.?\d*)?", seconds):
            parser.error(f"write each event as NAME or NAME=SECONDS, with one of these names: {', '.join(events)}")
        steps.append(Step(name, float(seconds)) if seconds else usual_step(name))
    folder = given.folder or released.ROOT / "build" / (f"day-{given.bgp}" if given.bgp else "day")
    if given.judge:
        records = records.from_json((folder / "records.json").read_text())
    else:
        steps = steps or whole_day
        print(time.strftime("%T"), f"The day has {len(steps)} steps. Its records and logs go to {folder}.", flush=True)
        record(run_day(steps, version, records, folder), partial(tables.progress, records), records, folder)
    wrong = judge(records)
    print(f"\n{tables.summary(records, wrong)}")
    return bool(wrong)


if __name__ == "__main__":
    sys.exit(main())
