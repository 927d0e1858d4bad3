"""Opens connections of every kind through every kind of service during random faults, and checks what both ends saw.

It exits with 0 if no connection was harmed, with 1 if one was, and with 2 if a run could not be carried out.
"""

import argparse
import asyncio
import sys
from dataclasses import fields
from functools import partial

from e2e.chaos.cluster import Cluster, Setup
from e2e.chaos.faults import FAULTS
from e2e.chaos.records import Timeline
from e2e.chaos.run import FOLDER, Schedule, run
from e2e.chaos.services import SERVICES
from gale.errors import GaleError

SETUPS = ("floating", *(field.name for field in fields(Setup)))


def names(known: tuple[str, ...], text: str) -> list[str]:
    """Parse a list such as "a,b+c", or the word "all" or "none"."""
    chosen = {"all": list(known), "none": []}.get(text, text.split(","))
    for name in (part for entry in chosen for part in entry.split("+")):
        if name not in known:
            raise argparse.ArgumentTypeError(f"{name!r} is unknown; there are {', '.join(known)}")
    return chosen


def parse_arguments() -> argparse.Namespace:
    usual = Schedule()
    parser = argparse.ArgumentParser(
        "python -m e2e.chaos",
        description=__doc__,
        epilog="faults:\n" + "\n".join(f"  {name:20} {fault.__doc__}" for name, fault in FAULTS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--seed", type=int, default=usual.seed, help="the first seed")
    add("--runs", type=int, default=1, help="the number of seeds for each setup")
    add("--seconds", type=float, default=usual.seconds, help="how long faults go on; with 0, each happens once")
    add("--faults", type=partial(names, tuple(FAULTS)), default="all", help='such as "power,kill", or "none"')
    add("--setup", type=partial(names, SETUPS), default="floating", help=f'{", ".join(SETUPS)}, "tc+tls" or "all"')
    add("--services", type=partial(names, tuple(s.name for s in SERVICES)), default="all", help='such as "plain,proxy"')
    add("--rate", type=float, default=usual.rate, help="new connections a second")
    return parser.parse_args()


async def main(options: argparse.Namespace) -> int:
    services = [service for service in SERVICES if service.name in options.services]
    failed = []
    for seed in range(options.seed, options.seed + options.runs):
        for setup in options.setup:
            print(f"--setup {setup} --seed {seed}", flush=True)
            timeline = Timeline(partial(print, flush=True))
            cluster = Cluster(setup, services, timeline)
            schedule = Schedule(seed, options.seconds, options.faults, options.rate)
            folder = FOLDER / f"{setup}-{seed}"
            try:
                result = await run(cluster, schedule, folder)
            except GaleError as error:
                print(f"The run could not be carried out: {error}. The logs are in {folder}.")
                return 2
            print(result.details(most=5), result.summary(), f"The report and logs are in {folder}.\n", sep="\n")
            if not result.passed:
                failed.append(f"--setup {setup} --seed {seed}")
    print(f"These runs failed: {', '.join(failed)}" if failed else "All runs passed.")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(asyncio.run(main(parse_arguments())))
