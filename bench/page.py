"""Writes the measured figures into the DOCUMENTS, between <!-- begin: NAME --> and <!-- end -->."""

import argparse
import json
import re
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from bench import tables
from bench.headline import headline
from bench.sizing import agentless, sizing

ROOT = Path(__file__).parent.parent
RESULTS = ROOT / "bench/results"
DOCUMENTS = ROOT / "docs/PERFORMANCE.md", ROOT / "docs/SIZING.md", ROOT / "README.md"
MARKED = re.compile(r"(<!-- begin: ([\w-]+) -->\n)(.*?)(<!-- end -->\n)", re.DOTALL)

Results = Mapping[str, Any]


SECTIONS: dict[str, Callable[[Results], str]] = {
    "machine": lambda results: tables.machines(results["about"]),
    "missed": tables.missed,
    "packet": lambda results: tables.packets(results["packet"]),
    "traffic": lambda results: tables.traffic(results["traffic"]["results"]),
    "change": lambda results: tables.change(results["change"]["results"]),
    "control": lambda results: tables.control(results["control"]["figures"]),
    "spread": lambda results: tables.spread(results["spread"]["results"]),
    "wireguard": lambda results: tables.by_row(results["wireguard"]["results"]),
    "sharing": lambda results: tables.by_row(results["sharing"]["results"]),
    "services": lambda results: tables.by_row(results["services"]["results"]),
    "headline": headline,
    "sizing": sizing,
    "agentless": agentless,
}


def load(directory: Path = RESULTS) -> dict[str, Any]:
    """What is there, by the file's name, and under "about" what each says of its machine."""
    results = {file.stem: json.loads(file.read_text()) for file in sorted(directory.glob("*.json"))}
    results.pop("about", None)
    noted = json.loads((directory / "about.json").read_text()) if (directory / "about.json").exists() else {}
    own = {name: it["about"] for name, it in results.items() if isinstance(it, dict) and "about" in it}
    return {**results, "about": dict(sorted((noted | own).items()))}


def filled(text: str, results: Results) -> str:
    return MARKED.sub(lambda section: section[1] + SECTIONS[section[2]](results) + section[4], text)


def made(results: Results) -> dict[Path, str]:
    """Every file that follows from the results."""
    return {document: filled(document.read_text(), results) for document in DOCUMENTS}


def stale(results: Results) -> list[str]:
    """Files that are not as the results say.

    Equal results give equal texts, so a test compares them with what is committed.
    """
    wanted = made(results)
    differ = [file for file, text in wanted.items() if not file.exists() or file.read_text() != text]
    return [str(file.relative_to(ROOT)) for file in differ]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--check", action="store_true", help="write nothing, and say what would change")
    check, results = parser.parse_args().check, load()
    if check:
        print(*stale(results), sep="\n")
        return bool(stale(results))
    wanted = made(results)
    for file, text in wanted.items():
        file.write_text(text)
    return 0


if __name__ == "__main__":
    sys.exit(main())
