"""Defines what clients and servers can observe, ranks the outcomes, and reads the differences from the manual."""

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from e2e.parity.server import ENDED, ENDED_LATE, WORKS

HANGS = "hangs"
FIRST, SPARE, OTHER_PORT, REFUSED, UNANSWERED = "first server", "spare server", "other port", "refused", "unanswered"
NEW_SOURCE = "first server, from a new port"
ALL_SERVED, SOME_FAIL = "all served", "some fail"
NEW, MEANWHILE = "new", "new, during the event"

_BETTER_THAN = {
    HANGS: {WORKS, ENDED, ENDED_LATE},
    ENDED_LATE: {ENDED},
    UNANSWERED: {FIRST, NEW_SOURCE, SPARE, OTHER_PORT, REFUSED},
    NEW_SOURCE: {FIRST},
    SOME_FAIL: {ALL_SERVED},
}
"""A connection that works is not better than one that has ended, because the operator may have wanted it to end."""
PAGE = Path(__file__).parents[2] / "docs/MIGRATING.md"
TABLE_HEAD = "| event | connections | HAProxy or nginx | gale | what to do |"


class Outcome(NamedTuple):
    """An Outcome is what became of a connection at each end. `server` is empty if no server could observe it."""

    client: str
    server: str = ""

    def __str__(self) -> str:
        return self.client if self.server in ("", self.client) else f"client: {self.client}, server: {self.server}"

    def is_as_good_as(self, other: "Outcome") -> bool:
        return all(own == its or own in _BETTER_THAN.get(its, ()) for own, its in zip(self, other, strict=True))


class Cell(NamedTuple):
    """A Cell is one kind of connection, with or without the PROXY header. The products are compared cell by cell."""

    kind: str
    header: bool

    def __str__(self) -> str:
        return f"{self.kind} with PROXY header" if self.header else self.kind


@dataclass(frozen=True)
class Row:
    """A Row is a difference that the manual documents. The kind "open" means all connections from before the event."""

    event: str
    kind: str
    peer: str
    gale: str

    def covers(self, cell: Cell) -> bool:
        return self.kind in (cell.kind, str(cell)) or (self.kind == "open" and not cell.kind.startswith(NEW))


def documented_rows() -> list[Row]:
    """Read the table of differences. A row may name several events or kinds, with semicolons between them."""
    lines = PAGE.read_text().partition(TABLE_HEAD)[2].partition("\n\n")[0].splitlines()[2:]
    table = [[text.strip() for text in line.strip("|").split("|")] for line in lines]
    return [
        Row(event, kind, peer, gale)
        for events, kinds, peer, gale, _ in table
        for event in events.split("; ")
        for kind in kinds.split("; ")
    ]


def complaint(cell: Cell, peer: Outcome, gale: Outcome, rows: Iterable[Row]) -> str | None:
    """Say what is wrong with a cell, given the rows of its event. A row must describe each cell that it covers."""
    row = next((row for row in rows if row.covers(cell)), None)
    seen = f"{cell}: the peer: {peer}; gale: {gale}"
    if row is None:
        return None if gale.is_as_good_as(peer) else f"{seen}. MIGRATING.md has no row for this difference"
    if gale.is_as_good_as(peer):
        return f"{seen}. MIGRATING.md has a row, but there is no difference"
    if (row.peer, row.gale) != (str(peer), str(gale)):
        return f"{seen}. MIGRATING.md says {row.peer!r} and {row.gale!r}"
    return None
