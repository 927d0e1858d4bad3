"""Stores the seconds without writes that test_patroni.py measures. As a program, it prints them as a table."""

import json
import sys
from collections.abc import Sequence
from pathlib import Path
from statistics import mean
from typing import NamedTuple

FOLDER = Path(__file__).parents[2] / "build/pair"
PRODUCTS = ("gale", "HAProxy")
POWER_CUTS = {
    ("primary", "holder"): "the active machine dies, with the primary",
    ("primary", "standby"): "the standby dies, with the primary",
    ("replica", "holder"): "the active machine dies, with the replica",
    ("replica", "standby"): "the standby dies, with the replica",
}
SWITCHOVER, RETURN = "a switchover on the survivor", "the partner returns"


class Pause(NamedTuple):
    """A Pause is the longest time without a write during an event, through the load balancer and without it."""

    event: str
    total_s: float
    direct_s: float


def save(product: str, case: str, pauses: Sequence[Pause]) -> None:
    FOLDER.mkdir(parents=True, exist_ok=True)
    (FOLDER / f"{product}-{case}.json").write_text(json.dumps(pauses))


def _cells(product: str, event: str) -> list[str]:
    stored = (Pause(*row) for file in FOLDER.glob(f"{product}-*.json") for row in json.loads(file.read_text()))
    if not (pauses := [pause for pause in stored if pause.event == event]):
        return ["not run"] * 3
    total_s, direct_s = round(mean(p.total_s for p in pauses), 1), round(mean(p.direct_s for p in pauses), 1)
    return [f"{seconds:.1f}" for seconds in (total_s, direct_s, max(0, total_s - direct_s))]


def table() -> str:
    headings = [text for name in PRODUCTS for text in (f"through {name}", "Patroni's part", f"{name}'s part")]
    rows = [["seconds without writes", *headings], ["---"] * (1 + len(headings))]
    for event in (*POWER_CUTS.values(), SWITCHOVER, RETURN):
        rows.append([event, *(cell for product in PRODUCTS for cell in _cells(product, event))])
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


if __name__ == "__main__":
    sys.stdout.write(table())
