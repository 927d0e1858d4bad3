"""Parses keepalived.conf into nested blocks, following keepalived.conf(5)."""

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from gale.errors import ConfigError
from gale.importers.model import EXPANDS_TOO_FAR, LINE_MAX, TEXT_MAX, Effect, Ledger

_DEFINITION = re.compile(r"\s*\$([A-Za-z_]\w*)=(.*)", re.DOTALL)
_USE = re.compile(r"\$\{(\w+)\}|\$([A-Za-z_]\w*)(?!\S)")
_CONDITION = re.compile(r"\s*@(\^?)(\S+)\s+(.*)", re.DOTALL)
_INCLUDE = re.compile(r"\s*include[rmwba]?\s+(\S.*)")
_QUOTED = r""""(?P<quoted>(?:\\.|[^"])*+)"?|'(?P<single>[^']*)'?"""
_TOKEN = re.compile(rf"""{_QUOTED}|[{{}}]|(?P<word>[^\s{{}}"']+)""")
_QUOTED_OR_COMMENT = re.compile(rf"{_QUOTED}|[#!]")
_DEPTH_MAX = 16
_FILES_MAX = 10_000
_SUBSTITUTIONS_MAX = 200_000

ReadIncluded = Callable[[str, str], Iterable[tuple[str, str]]]
"""This function takes a file and a pattern in it, and returns each matching file's name and text.

It raises ConfigError if a file cannot be read.
"""


@dataclass(slots=True)
class Block:
    """A Block is one statement, together with the statements between its braces."""

    ledger: Ledger
    line: int
    words: tuple[str, ...]
    raw: str  # This is the statement as it is written, with its quotes and backslashes.
    # These are the keywords that the import has looked for in each kind of block. All blocks share this dictionary.
    wanted: defaultdict[str, set[str]]
    inner: list["Block"] = field(default_factory=list)
    handled: bool = False  # This is set once the block is converted or noted. Several blocks can share one line.

    @property
    def keyword(self) -> str:
        return self.words[0]

    @property
    def text(self) -> str:
        return " ".join(self.words)

    def all(self, *keywords: str) -> list["Block"]:
        """Return the inner blocks with one of these keywords."""
        self.wanted[self.keyword].update(keywords)
        return [child for child in self.inner if child.keyword in keywords]

    def everything(self) -> Iterator["Block"]:
        """Yield this block and everything inside it."""
        yield self
        for child in self.inner:
            yield from child.everything()

    def note(self, advice: str, effect: Effect) -> None:
        """Add a note for this block and for everything inside it that is not handled yet."""
        own = [block for block in self.everything() if block.ledger is self.ledger and not block.handled]
        self.ledger.note(dict.fromkeys(block.line for block in own), self.text, advice, effect)
        for block in own:
            block.handled = True
        for block in self.inner:
            if block.ledger is not self.ledger:
                block.note(advice, effect)

    def keep(self) -> None:
        self.handled = True

    def take(self, *keywords: str) -> tuple[str, ...]:
        """Mark the inner blocks with one of these keywords as converted, and return the arguments of the last one."""
        blocks = self.all(*keywords)
        for block in blocks:
            block.keep()
        return blocks[-1].words[1:] if blocks else ()

    def word(self, *keywords: str) -> str:
        """Do the same as `take`, but return only the first argument, or an empty string."""
        return next(iter(self.take(*keywords)), "")


class BlockReader:
    """A BlockReader parses a file and its includes. `config_id` decides which lines with "@" apply."""

    def __init__(self, included: ReadIncluded, config_id: str) -> None:
        self._included = included
        self._config_id = config_id
        self._parameters: dict[str, str] = {"_INSTANCE": config_id, "_HASH": "#", "_BANG": "!"}
        # These three count towards the limits on the size of the input and of its expansion.
        self._read = 0
        self._added = 0
        self._substitutions = 0
        self._wanted = defaultdict[str, set[str]](set)
        self._open: list[Block] = []
        self._last: Block | None = None
        self.top: list[Block] = []
        self.ledgers: list[Ledger] = []

    def read(self, file: str, text: str, depth: int = 0) -> None:
        """Parse a file, and add its blocks to `top` or to the block that includes it. Raises ConfigError."""
        if depth > _DEPTH_MAX:
            raise ConfigError(f"{file}: files include each other more than {_DEPTH_MAX} deep")
        self._read += len(text)
        if self._read > TEXT_MAX or len(self.ledgers) == _FILES_MAX:
            raise ConfigError(f"{file}: more than {_FILES_MAX} files or {TEXT_MAX >> 20} MiB are included")
        ledger = Ledger(file)
        self.ledgers.append(ledger)
        for number, raw in _joined(text):
            for line in self._expanded("\n".join(map(_without_comment, raw.split("\n"))), ledger, number):
                if include := _INCLUDE.fullmatch(line):
                    self._include(file, include[1].strip().strip("\"'"), ledger, number, depth)
                else:
                    self._take(ledger, number, line)

    def _include(self, file: str, pattern: str, ledger: Ledger, number: int, depth: int) -> None:
        before = len(self.ledgers)
        for name, text in self._included(file, pattern):
            self.read(name, text, depth + 1)
        if len(self.ledgers) == before:
            advice = "no such file is on this machine: run the import where keepalived runs"
            ledger.note(number, f"include {pattern}", advice, Effect.LOST)

    def _expanded(self, line: str, ledger: Ledger, number: int, depth: int = 0) -> Iterator[str]:
        """Yield the lines that result from evaluating a line's condition and substituting its parameters."""
        if depth > _DEPTH_MAX or self._substitutions > _SUBSTITUTIONS_MAX:
            raise ConfigError(
                f"{ledger.file}: line {number}: parameters are used more than {_DEPTH_MAX} deep or {_SUBSTITUTIONS_MAX}"
                " times: does one refer to itself?"
            )
        if condition := _CONDITION.fullmatch(line):
            if (condition[2] == self._config_id) == bool(condition[1]):
                ledger.note(number, line.strip(), f"it is not for this machine, {self._config_id}", Effect.NOTHING)
                return
            line = condition[3]
        if definition := _DEFINITION.fullmatch(line):
            self._parameters[definition[1]] = definition[2].rstrip()
            return

        def value(use: re.Match[str]) -> str:
            name = use[1] or use[2]
            text = str(Path(ledger.file).absolute().parent) if name == "_PWD" else self._parameters.get(name, use[0])
            self._added += len(text)
            self._substitutions += 1
            if self._added > TEXT_MAX:
                raise ConfigError(f"{ledger.file}: line {number}: {EXPANDS_TOO_FAR}: does one refer to itself?")
            return text

        changed = _USE.sub(value, line)
        if changed != line or "\n" in line:
            for part in changed.split("\n"):
                if len(part) > LINE_MAX:
                    raise ConfigError(f"{ledger.file}: line {number}: {EXPANDS_TOO_FAR}: does one refer to itself?")
                yield from self._expanded(part, ledger, number, depth + 1)
        elif line.lstrip().startswith("~"):
            ledger.note(number, line.strip(), "write out the lines that ~SEQ and ~LST generate", Effect.LOST)
        else:
            yield line

    def _take(self, ledger: Ledger, number: int, line: str) -> None:
        """Add the statements and braces of one line to the tree of blocks."""
        tokens: list[re.Match[str]] = []

        def end() -> None:
            if tokens:
                words = tuple(token["quoted"] or token["single"] or token["word"] or " " for token in tokens)
                self._last = Block(ledger, number, words, line[tokens[0].start() : tokens[-1].end()], self._wanted)
                (self._open[-1].inner if self._open else self.top).append(self._last)
                tokens.clear()

        for token in _TOKEN.finditer(line):
            if token[0] == "{":
                end()
                if len(self._open) == _DEPTH_MAX:
                    raise ConfigError(f"{ledger.file}: line {number}: blocks are nested more than {_DEPTH_MAX} deep")
                if self._last is not None:
                    self._open.append(self._last)
            elif token[0] == "}":
                end()
                if self._open:
                    self._last = self._open.pop()
            else:
                tokens.append(token)
        end()


def _joined(text: str) -> Iterator[tuple[int, str]]:
    """Yield the lines with their numbers. A line that ends with a backslash is joined with the next."""
    parts: list[str] = []
    first = 1
    for number, line in enumerate(text.split("\n"), 1):
        if not parts:
            first = number
        if line.rstrip().endswith("\\"):
            parts.append(line.rstrip()[:-1])
            continue
        yield first, "\n".join([*parts, line])
        parts = []
    if parts:
        yield first, "\n".join(parts)


def _without_comment(line: str) -> str:
    if "#" not in line and "!" not in line:
        return line
    return next((line[: token.start()] for token in _QUOTED_OR_COMMENT.finditer(line) if token[0] in "#!"), line)
