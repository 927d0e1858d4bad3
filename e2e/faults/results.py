"""Records what each fault test required and what it measured. page.py turns the records into a page."""

import json
import os
import zlib
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path

from tests.support.about import ROOT, about

LATEST = ROOT / "build/faults"
"""This folder has one file for each test, with the rows of its latest run."""


def as_text(counts: Mapping[str, int]) -> str:
    """Format counts as text, such as "kill 7, cut 4"."""
    return ", ".join(f"{name} {count}" for name, count in counts.items())


@dataclass(frozen=True, slots=True)
class Row:
    """A Row is one measurement of a fault test. The field names are the keys in bench/results/faults.json.

    `fault` is the fault's name in page.py, and `done` says how it was caused. `bound` is the requirement, and `held`
    says whether it was met. `late` means that a time limit was missed.
    """

    fault: str
    done: str
    bound: str
    measured: str
    held: bool
    late: bool = False
    origin: str = ""


@dataclass(slots=True)
class Results:
    """Results collects the rows of all fault tests in a session.

    `timed` says whether limits on time and speed are enforced. Only the long form has the idle machine that they need.
    """

    timed: bool
    directory: Path = LATEST
    _by_test: dict[str, list[Row]] = field(default_factory=dict)
    _late_test: str | None = None

    def in_time(self, held: bool) -> bool:
        """Wrap a condition that depends on the machine's speed. In the short form, a miss only marks the row as
        late."""
        if not held:
            self._late_test = _test()
        return held or not self.timed

    def check(self, fault: str, done: str, bound: str, measured: str, held: bool) -> None:
        """Record a measurement whatever its outcome, and fail the test if the requirement was not met."""
        form = "long" if self.timed else "short"
        origin = "{form} form, version {version}, Linux {kernel}, {machine}".format(form=form, **about("pytest"))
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
