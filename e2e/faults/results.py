"""What each fault test has measured, beside its bounds. page.py makes a page of it."""

import json
import os
import zlib
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path

from bench.about import ROOT, about

LATEST = ROOT / "build/faults"
"""A file for each test, with the rows of its latest run."""


def as_text(counts: Mapping[str, int]) -> str:
    """In words: "kill 7, cut 4"."""
    return ", ".join(f"{name} {count}" for name, count in counts.items())


@dataclass(frozen=True, slots=True)
class Row:
    """`fault`: its name in page.py. `done`: how it was caused. `late`: it missed a time that was not judged."""

    fault: str
    done: str
    bound: str
    measured: str
    held: bool
    late: bool = False
    origin: str = ""


@dataclass(slots=True)
class Results:
    """`timed`: whether bounds of time and speed count. Only the long form has an idle machine for them."""

    timed: bool
    directory: Path = LATEST
    _by_test: dict[str, list[Row]] = field(default_factory=dict)
    _late_test: str | None = None

    def in_time(self, held: bool) -> bool:
        """Marks the part of a bound that depends on the machine's speed."""
        if not held:
            self._late_test = _test()
        return held or not self.timed

    def check(self, fault: str, done: str, bound: str, measured: str, held: bool) -> None:
        """Note it whatever came out, and fail the test when the bound was not kept."""
        form = "long" if self.timed else "short"
        origin = "{form} form, commit {commit}, {date}, Linux {kernel}, {machine}".format(form=form, **about("pytest"))
        rows = self._by_test.setdefault(_test(), [])
        rows.append(Row(fault, done, bound, measured, bool(held), self._late_test == _test(), origin))
        self._late_test = None
        self.directory.mkdir(parents=True, exist_ok=True)
        (self.directory / f"{zlib.crc32(_test().encode()):08x}.json").write_text(json.dumps(list(map(asdict, rows))))
        assert held, f"{fault}: {done}: bound {bound}, measured {measured}"

    def sorted(self) -> list[Row]:
        return sorted((row for rows in self._by_test.values() for row in rows), key=lambda row: row.fault.lower())


def _test() -> str:
    return os.environ["PYTEST_CURRENT_TEST"]
