"""Holds the result of a chaos run, and describes it so that each harm can be diagnosed."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path

from e2e.chaos.harms import Entry, Harm, Kind, entry_key, excuse
from e2e.chaos.records import NEVER, OPEN, Address, Connection, End, Timeline

EVENTS_SHOWN = 6


@dataclass
class Result:
    """A Result has the harms of a run, those that the manual allows, and other wrong reactions (`findings`)."""

    timeline: Timeline
    connections: Sequence[Connection] = ()
    harms: list[Harm] = field(default_factory=list)
    excused: list[tuple[Harm, str]] = field(default_factory=list)
    findings: list[str] = field(default_factory=list)
    resets: list[Entry] = field(default_factory=list)  # These are gale's records of the flows that it has ended.
    events: list[Entry] = field(default_factory=list)  # These are the cluster's own events.

    @property
    def passed(self) -> bool:
        return not self.harms and not self.findings

    def add(self, harms: Iterable[Harm]) -> None:
        for harm in harms:
            if reason := excuse(harm, self.timeline):
                self.excused.append((harm, reason))
            else:
                self.harms.append(harm)

    def count(self, kind: Kind) -> int:
        return sum(harm.kind is kind for harm in self.harms)

    def summary(self) -> str:
        lines = [f"{len(self.connections)} connections, {self.timeline.moves} moves of an address"]
        for kind in Kind:
            services = Counter(_service_name(harm) for harm in self.harms if harm.kind is kind)
            shares = ", ".join(f"{count} {name}" for name, count in services.most_common())
            lines.append(f"{services.total():7} {kind:24} {shares}".rstrip())
        allowed = Counter(f"{harm.kind}: {reason}" for harm, reason in self.excused)
        lines += [f"{count:7} allowed, {what}" for what, count in sorted(allowed.items())]
        return "\n".join([*lines, *self.findings])

    def details(self, most: int | None = None) -> str:
        """Describe the harms, or only the first few of each kind."""
        resets = defaultdict(list)
        for reset in self.resets:
            resets[entry_key(reset)].append(reset)
        lines = []
        for kind in Kind:
            for harm in [harm for harm in self.harms if harm.kind is kind][:most]:
                lines += self._describe(harm, resets[harm.connection.key] if harm.connection else [])
        return "\n".join(lines)

    def history(self) -> str:
        """List the test's events and the cluster's in one sequence."""
        events = [(event.at, str(event)) for event in self.timeline.events]
        for event in self.events:
            text = f"    gale: {event['subject']}: {event['before']} -> {event['after']} ({event['cause']})"
            events.append((datetime.fromisoformat(event["time"]).timestamp(), text))
        lines = [f"{self.timeline.clock(at):>9}  {text}" for at, text in sorted(events)]
        return "\n".join([f"Times are seconds since {datetime.fromtimestamp(self.timeline.start, UTC)}.", *lines])

    def save(self, folder: Path, most: int | None = None) -> None:
        (folder / "report.txt").write_text("\n\n".join([self.summary(), self.history(), self.details(most)]) + "\n")

    def _describe(self, harm: Harm, resets: Sequence[Entry]) -> Iterator[str]:
        connection = harm.connection
        ends = [connection.client, *connection.servers] if connection else [harm.server] if harm.server else []
        title = f"{harm.kind.upper()}: service {_service_name(harm)}"
        if connection:
            title += f", IPv{connection.version}, {connection.kind}, number {connection.number}"
        yield title
        if harm.detail:
            yield f"    {harm.detail}"
        for end in ends:
            yield f"    {self._describe_end(end, connection)}"
        for reset in resets:
            yield f"    gale ended it at {reset['time']}: {reset['reason']} {reset['cause']}"
        if ends:
            yield f"    relative to its opening: {self._nearby_events(ends[0].opened)}"

    def _describe_end(self, end: End, connection: Connection | None) -> str:
        clock = self.timeline.clock
        role = "client" if end.machine == "client" else "server"
        if end.established == NEVER:
            step = "while connecting"
        elif connection is None or end.step < 0:
            step = "before the request"
        elif end.step >= len(connection.plan):
            step = "while closing" if connection.plan else f"at datagram {end.step}"
        else:
            doing = "sending" if connection.plan[end.step].sender == role else "reading"
            step = f"while {doing} step {end.step + 1} of {len(connection.plan)}"
        outcome = "still open" if end.outcome == OPEN else f"{end.outcome} at {clock(end.ended)}"
        header = f", PROXY header {_endpoint(end.proxy_source)}" if end.proxy_source else ""
        return (
            f"{end.machine} {_endpoint(end.local)} with {_endpoint(end.remote)}: {outcome} {step}; opened"
            f" {clock(end.opened)}, established {clock(end.established)}, last received {clock(end.last_received)};"
            f" sent {end.sent}, received {end.received}{header}"
        )

    def _nearby_events(self, at: float) -> str:
        before, after = self.timeline.between(0, at)[-2:], self.timeline.between(at, NEVER)
        return "; ".join(f"{event.at - at:+.3f} {event}" for event in [*before, *after][:EVENTS_SHOWN]) or "no events"


def _service_name(harm: Harm) -> str:
    end = harm.connection.client if harm.connection else harm.server
    return end.service.name if end else "unknown"


def _endpoint(address: Address) -> str:
    return f"[{address[0]}]:{address[1]}" if ":" in address[0] else f"{address[0]}:{address[1]}"
