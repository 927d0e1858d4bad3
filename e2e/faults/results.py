"""The measurements of each fault beside their bounds, as tables for people and for programs."""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path

HEAD = [
    "# Faults",
    "",
    "`make faults` causes each fault in a cluster of real programs under traffic. Each result stands beside its bound.",
    "",
]


def counted(counts: Mapping[str, int]) -> str:
    """In words: "kill 7, cut 4"."""
    return ", ".join(f"{name} {count}" for name, count in counts.items())


@dataclass(frozen=True, slots=True)
class Row:
    """`fault`: its name. `done`: how it was caused, how often, for how long."""

    fault: str
    done: str
    bound: str
    measured: str
    held: bool


@dataclass(slots=True)
class Results:
    """`directory`: where they are written after each, for a long run may be broken off; None: nowhere.

    `timed`: whether bounds of time and speed count. They hold on an idle machine, so only the long form judges them.
    """

    directory: Path | None = None
    timed: bool = True
    rows: list[Row] = field(default_factory=list)

    def in_time(self, held: bool) -> bool:
        """Marks the part of a bound that depends on the machine's speed."""
        return held or not self.timed

    def judge(self, fault: str, done: str, bound: str, measured: str, held: bool) -> None:
        """Note it whatever came out, and fail the test when the bound was not kept."""
        self.rows.append(Row(fault, done, bound, measured, held))
        if self.directory:
            self.write(self.directory)
        assert held, f"{fault}: {done}: bound {bound}, measured {measured}"

    def sorted(self) -> list[Row]:
        return sorted(self.rows, key=lambda row: row.fault.lower())

    def markdown(self) -> str:
        lines = [*HEAD, "| fault | cause | bound | measured | |", "|---|---|---|---|---|"]
        lines += [
            f"| {row.fault} | {row.done} | {row.bound} | {row.measured} | {'held' if row.held else '**not held**'} |"
            for row in self.sorted()
        ]
        return "\n".join([*lines, ""])

    def write(self, directory: Path) -> None:
        """Rows of faults that this run has not tried stay."""
        directory.mkdir(parents=True, exist_ok=True)
        file, tried = directory / "faults.json", {row.fault for row in self.rows}
        before = [Row(**row) for row in json.loads(file.read_text())] if file.exists() else []
        whole = Results(rows=[*self.rows, *(row for row in before if row.fault not in tried)])
        file.write_text(json.dumps([asdict(row) for row in whole.sorted()], indent=2) + "\n")
        (directory / "faults.md").write_text(whole.markdown())
