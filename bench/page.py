"""Draws the chart, and writes the figures into the documents, between <!-- begin: NAME --> and <!-- end -->."""

import argparse
import json
import re
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from bench import chart, tables
from bench.capacity import cores_rule, summary
from bench.capacity.results import Results as CapacityResults
from bench.headline import headline
from bench.sizing import sizing
from bench.sustained.summary import event_rows, rate_rows, steady_rows
from tests.support.about import RESULTS, ROOT

DOCUMENTS = ROOT / "docs/PERFORMANCE.md", RESULTS / "README.md", ROOT / "README.md"
MARKED = re.compile(r"(<!-- begin: ([\w-]+) -->\n)(.*?)(<!-- end -->\n)", re.DOTALL)

Results = Mapping[str, Any]


def _of_capacity(write: Callable[[CapacityResults], str]) -> Callable[[Results], str]:
    return lambda results: write(CapacityResults.from_stored(results["capacity"]["results"]))


SUMMARIES: dict[str, Callable[[Results], str]] = {
    "machine": lambda results: tables.machines({part: result["about"] for part, result in results.items()}),
    "headline": headline,
    "chart": chart.image,
    "sizing": sizing,
    "cores": _of_capacity(cores_rule.example),
    "capacity-contestants": _of_capacity(summary.capacities),
    "capacity-lasting": _of_capacity(summary.lasting),
    "capacity-incident-count": _of_capacity(summary.incident_count),
    "capacity-incidents": _of_capacity(summary.incidents),
    "sustained-rates": lambda results: tables.by_row(rate_rows(results["sustained"]["results"])),
    "sustained-events": lambda results: tables.by_row(event_rows(results["sustained"]["results"])),
}
TABLES: dict[str, Callable[[Any], str]] = {
    "capacity": lambda stored: summary.comparison(CapacityResults.from_stored(stored)),
    "packet": tables.packets,
    "control": tables.control,
    "idle": tables.idle,
    "sustained": lambda runs: tables.by_row(steady_rows(runs)),
}
"""TABLES formats the parts whose results have a form of their own. All others have rows of named cells."""


def load(directory: Path = RESULTS) -> dict[str, Any]:
    """Read the stored results, by part. Those of the fault tests are left out, because they have their own page."""
    return {
        file.stem: json.loads(file.read_text()) for file in sorted(directory.glob("*.json")) if file.stem != "faults"
    }


def section(name: str, results: Results) -> str:
    """Return the text that belongs between the markers with this name."""
    if name in SUMMARIES:
        return SUMMARIES[name](results)
    if name not in results:
        return f"Not measured yet: `python -m bench {name}`.\n"
    return f"{TABLES.get(name, tables.by_row)(results[name]['results'])}\n{tables.origin(name, results[name])}\n"


def filled(text: str, results: Results) -> str:
    return MARKED.sub(lambda marked: marked[1] + section(marked[2], results) + marked[4], text)


def rendered(results: Results) -> dict[Path, str]:
    """Return the text that each document and the chart should have with these results."""
    texts = {document: filled(document.read_text(), results) for document in DOCUMENTS}
    return texts | {ROOT / chart.FILE: chart.svg(results)}


def stale(results: Results) -> list[str]:
    """Return the documents that do not match the results.

    Equal results give equal texts, so a test can compare them with what is committed.
    """
    wanted = rendered(results)
    differ = [file for file, text in wanted.items() if not file.exists() or file.read_text() != text]
    return [str(file.relative_to(ROOT)) for file in differ]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--check", action="store_true", help="write nothing, and list the files that would change")
    check = parser.parse_args().check
    results = load()
    if check:
        print(*stale(results), sep="\n")
        return bool(stale(results))
    wanted = rendered(results)
    for file, text in wanted.items():
        file.write_text(text)
    return 0


if __name__ == "__main__":
    sys.exit(main())
