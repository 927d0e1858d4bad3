"""What a configuration of another load balancer says, in the terms that all of them share."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from enum import IntEnum

from gale.core.services.check import Check
from gale.core.services.service import Service

UNKNOWN = "gale-ctl does not know this line: see docs/MIGRATING.md"
LINE_MAX = 16_384
"""Characters of a line, also after its variables are filled in."""
TEXT_MAX = 4 << 20
"""Characters of a file with those that it includes, and of all that variables add."""
EXPANDS_TOO_FAR = f"variables make a line of more than {LINE_MAX} characters, or add more than {TEXT_MAX >> 20} MiB"


class Effect(IntEnum):
    """What it means for the operator that gale has no counterpart to a line."""

    NOTHING = 0  # nothing to do: gale does the same by itself, or does not need it
    DIFFERS = 1  # the service is kept, and behaves differently
    LOST = 2  # a service or a server is not in the output


@dataclass(frozen=True, slots=True)
class Note:
    """Lines without a counterpart, and what to do instead."""

    file: str
    lines: tuple[int, ...]
    text: str
    advice: str
    effect: Effect


@dataclass(frozen=True, slots=True)
class ForeignServer:
    file: str
    line: int
    name: str
    host: str  # an address or a DNS name
    port: int | None = None  # None: the port that the client connected to
    weight: int = 1
    backup: bool = False
    check: Check | None = None  # None: the file has none that gale can run
    on_failure: str = ""  # What its failed check does to open connections. It is empty if the server is not checked.


@dataclass(frozen=True, slots=True)
class BoundAddress:
    """Where clients connect to."""

    line: int
    address: str  # empty: each address of the load balancer
    first_port: int
    last_port: int
    protocol: str = "tcp"
    interface: str = ""


@dataclass(frozen=True, slots=True)
class ForeignService:
    """A ForeignService is a frontend or a virtual server of another load balancer, with its real servers."""

    file: str
    line: int
    name: str
    endpoints: tuple[BoundAddress, ...]
    servers: tuple[ForeignServer, ...]
    keys: Service = field(default_factory=lambda: Service(""))
    """These are the settings that gale has a key for. The plan adds the name, addresses, ports and members."""
    one_server: bool = False  # Only the first healthy server gets clients.
    one_backup: bool = False  # Only the first healthy backup server gets clients.
    balance_line: int = 0  # This line chooses the balancing algorithm.


@dataclass(frozen=True, slots=True)
class VrrpAddress:
    """An address that moves between load balancers (VRRP)."""

    file: str
    line: int
    address: str
    interface: str = ""


@dataclass(frozen=True, slots=True)
class Imported:
    """The content of one file."""

    services: tuple[ForeignService, ...] = ()
    vips: tuple[VrrpAddress, ...] = ()
    notes: tuple[Note, ...] = ()


class PlanNotes(dict[Note, None]):
    """In their order, each once."""

    def add(self, file: str, line: int, text: str, advice: str, effect: Effect = Effect.LOST) -> None:
        self[Note(file, (line,), text, advice, effect)] = None


@dataclass(slots=True)
class Ledger:
    """What became of each line of a file. A line that a parser forgets is named as unknown, so that none is dropped in
    silence."""

    file: str
    _open: dict[int, str] = field(default_factory=dict)
    _notes: dict[Note, None] = field(default_factory=dict)

    def enter(self, line: int, text: str) -> None:
        self._open[line] = text

    def keep(self, line: int) -> None:
        self._open.pop(line, None)

    def unhandled(self, lines: Iterable[int]) -> tuple[int, ...]:
        """Those of the lines that are neither kept nor named yet."""
        return tuple(line for line in lines if line in self._open)

    def note(self, lines: int | Iterable[int], text: str, advice: str, effect: Effect) -> None:
        numbers = (lines,) if isinstance(lines, int) else tuple(lines)
        for number in numbers:
            self._open.pop(number, None)
        if numbers:
            self._notes[Note(self.file, numbers, text, advice, effect)] = None

    def close(self) -> tuple[Note, ...]:
        unknown = (Note(self.file, (line,), text, UNKNOWN, Effect.DIFFERS) for line, text in self._open.items())
        return tuple(sorted((*self._notes, *unknown), key=lambda note: note.lines))


def spans(lines: Iterable[int]) -> Iterator[str]:
    """Numbers of lines as people write them: "2-5", "9"."""
    ordered = sorted(set(lines))
    start = 0
    for position, line in enumerate(ordered):
        if position + 1 == len(ordered) or ordered[position + 1] != line + 1:
            first = ordered[start]
            yield str(line) if first == line else f"{first}-{line}"
            start = position + 1
