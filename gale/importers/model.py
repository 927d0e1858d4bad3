"""Defines the common model that the readers of all formats produce, and the notes about what they cannot convert."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import IntEnum

from gale.core.config.check import Check
from gale.core.config.service import Service

UNKNOWN = "gale-ctl does not know this line: see docs/MIGRATING.md"
NAMES_LOST = "until a service has these names, their clients reach another service of the port, or get a reset"
LINE_MAX = 16_384
"""A line may have this many characters, both before and after its variables are expanded."""
TEXT_MAX = 4 << 20
"""This limits the characters of a file with its includes, and also the characters that variables add in total."""
EXPANDS_TOO_FAR = f"variables make a line of more than {LINE_MAX} characters, or add more than {TEXT_MAX >> 20} MiB"


class Effect(IntEnum):
    """An Effect says what it means for the operator that gale has no equivalent for a line."""

    NOTHING = 0  # There is nothing to do: gale does the same by itself, or does not need it.
    DIFFERS = 1  # The service is imported, but behaves differently.
    LOST = 2  # A service or a server is missing from the output.


@dataclass(frozen=True, slots=True)
class Note:
    """A Note names lines that have no equivalent in gale, and says what to do instead."""

    file: str
    lines: tuple[int, ...]
    text: str
    advice: str
    effect: Effect


Advice = tuple[Effect, str]


def by_keyword(table: Mapping[Advice, str]) -> dict[str, Advice]:
    """Invert a table from advice to comma-separated keywords, so that advice can be looked up by keyword."""
    return {" ".join(keyword.split()): advice for advice, keywords in table.items() for keyword in keywords.split(",")}


@dataclass(frozen=True, slots=True)
class ForeignServer:
    """A ForeignServer is a backend server in another load balancer's configuration."""

    file: str
    line: int
    name: str
    host: str  # This is an address or a DNS name.
    port: int | None = None  # None means the port that the client connected to.
    weight: int = 1
    priority: int = 0  # Only the healthy servers with the lowest number get clients.
    check: Check | None = None  # This is None if the file has no check that gale can run.
    on_failure: str = ""  # What its failed check does to open connections. It is empty if the server is not checked.
    port_offset: int = 0  # Without a port, this is added to the port that the client connected to.
    max_connections: int = 0  # 0 stands for no limit.


def in_order(servers: Iterable[ForeignServer], first: int = 0) -> tuple[ForeignServer, ...]:
    """Give each server a priority of its own, so that only the first healthy one gets clients."""
    return tuple(replace(server, priority=priority) for priority, server in enumerate(servers, first))


@dataclass(frozen=True, slots=True)
class BoundAddress:
    """A BoundAddress is an address and a range of ports that clients connect to."""

    line: int
    address: str  # If this is empty, every address of the load balancer is meant.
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
    balance_line: int = 0  # This line chooses the balancing algorithm.
    shows_clients: bool = False  # Its servers see the clients' addresses today, as with every method of IPVS.


@dataclass(frozen=True, slots=True)
class VrrpAddress:
    """A VrrpAddress is a virtual IP address that VRRP moves between load balancers."""

    file: str
    line: int
    address: str
    interface: str = ""
    group: str = ""  # keepalived moves the addresses of one instance or sync group together.
    preempts: bool = False  # It returns to the machine with the highest priority.
    has_routes: bool = False  # Routes or rules move with it.


@dataclass(frozen=True, slots=True)
class Tracker:
    """A Tracker is a test of a local program that decides whether a machine should have some VRRP addresses."""

    file: str
    line: int
    name: str
    words: tuple[str, ...]
    interval_ms: int
    timeout_ms: int
    rise: int
    fall: int
    weight: int = 0  # A failure costs this much priority, whatever the sign in the file. With 0, it costs the address.
    reverse: bool = False  # A success counts as a failure, and the other way round.
    vips: tuple[VrrpAddress, ...] = ()


@dataclass(frozen=True, slots=True)
class Notifier:
    """A Notifier is a command that keepalived runs when the instance or group of some addresses enters a state."""

    file: str
    line: int
    name: str  # This is the keyword.
    words: tuple[str, ...]
    state: str  # This is MASTER, BACKUP, FAULT or STOP.
    vips: tuple[VrrpAddress, ...]


@dataclass(frozen=True, slots=True)
class Imported:
    """Imported is everything that was read from one file."""

    services: tuple[ForeignService, ...] = ()
    vips: tuple[VrrpAddress, ...] = ()
    notes: tuple[Note, ...] = ()
    trackers: tuple[Tracker, ...] = ()
    notifiers: tuple[Notifier, ...] = ()
    # The rest is everything that the old load balancer listens on, whether or not it has become a service.
    virtual_servers: tuple[BoundAddress, ...] = ()  # An empty address means that it is unknown.
    proxy_ports: tuple[BoundAddress, ...] = ()
    status_ports: tuple[BoundAddress, ...] = ()  # These have only HAProxy's pages about itself.


class PlanNotes(dict[Note, None]):
    """PlanNotes collects notes in the order in which they are added, without duplicates."""

    def add(self, file: str, line: int, text: str, advice: str, effect: Effect = Effect.LOST) -> None:
        self[Note(file, (line,), text, advice, effect)] = None

    def about(self, script: Tracker | Notifier, advice: str, effect: Effect) -> None:
        """Add a note about a script. It does not show the arguments, which may be secret."""
        self.add(script.file, script.line, script.name, advice, effect)


@dataclass(slots=True)
class Ledger:
    """A Ledger records what became of each line of a file.

    A reader enters every line, and then either keeps it or adds a note about it. A line that is left over is reported
    as unknown, so that none is dropped silently.
    """

    file: str
    _open: dict[int, str] = field(default_factory=dict)
    _notes: dict[Note, None] = field(default_factory=dict)

    def enter(self, line: int, text: str) -> None:
        self._open[line] = text

    def keep(self, line: int) -> None:
        """Mark a line as converted."""
        self._open.pop(line, None)

    def unhandled(self, lines: Iterable[int]) -> tuple[int, ...]:
        """Return those of the lines that have been neither kept nor noted."""
        return tuple(line for line in lines if line in self._open)

    def note(self, lines: int | Iterable[int], text: str, advice: str, effect: Effect) -> None:
        """Add a note about lines, which also marks them as handled."""
        numbers = (lines,) if isinstance(lines, int) else tuple(lines)
        for number in numbers:
            self._open.pop(number, None)
        if numbers:
            self._notes[Note(self.file, numbers, text, advice, effect)] = None

    def close(self) -> tuple[Note, ...]:
        """Return all notes in the order of the file, including one for each line that was not handled."""
        unknown = (Note(self.file, (line,), text, UNKNOWN, Effect.DIFFERS) for line, text in self._open.items())
        return tuple(sorted((*self._notes, *unknown), key=lambda note: note.lines))


def spans(lines: Iterable[int]) -> Iterator[str]:
    """Yield numbers as ranges, such as "2-5" and "9"."""
    ordered = sorted(set(lines))
    start = 0
    for position, line in enumerate(ordered):
        if position + 1 == len(ordered) or ordered[position + 1] != line + 1:
            first = ordered[start]
            yield str(line) if first == line else f"{first}-{line}"
            start = position + 1
