"""Joins several files of HAProxy into one configuration, as `haproxy -f first -f second` does.

While the configuration is read, its lines are numbered through all files. This module converts those numbers back.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import accumulate, groupby

from gale.importers.model import ForeignServer, ForeignService, Note


class JoinedFiles:
    """JoinedFiles holds the names and texts of the files, and knows which file each line belongs to."""

    def __init__(self, files: Sequence[tuple[str, str]]) -> None:
        self.names = [name for name, _ in files]
        self.texts = [text for _, text in files]
        # This is the number of lines that come before each file.
        self.offsets = list(accumulate((text.count("\n") + 1 for text in self.texts[:-1]), initial=0))

    def index(self, number: int) -> int:
        """Return the position of the file that has this line."""
        return bisect_left(self.offsets, number) - 1

    def locate(self, number: int) -> tuple[str, int]:
        """Return the file that has this line, and the line's number in it."""
        index = self.index(number)
        return self.names[index], number - self.offsets[index]

    def notes(self, note: Note) -> Iterator[Note]:
        """Yield a note for each file that the note's lines are in."""
        for index, numbers in groupby(note.lines, self.index):
            yield replace(note, file=self.names[index], lines=tuple(self.locate(number)[1] for number in numbers))

    def service(self, service: ForeignService) -> ForeignService:
        """Return the service with the files and lines that it and its parts are written in."""
        file, line = self.locate(service.line)
        endpoints = tuple(replace(bound, line=self.locate(bound.line)[1]) for bound in service.endpoints)
        in_same_file = service.balance_line and self.index(service.balance_line) == self.index(service.line)
        return replace(
            service,
            file=file,
            line=line,
            endpoints=endpoints,
            servers=tuple(map(self._server, service.servers)),
            balance_line=self.locate(service.balance_line)[1] if in_same_file else line,
        )

    def _server(self, server: ForeignServer) -> ForeignServer:
        file, line = self.locate(server.line)
        return replace(server, file=file, line=line)
