"""Splits haproxy.cfg into sections, lines and words, following chapter 2 of HAProxy's manual."""

import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field

from gale.errors import ConfigError
from gale.importers.haproxy_files import JoinedFiles
from gale.importers.model import EXPANDS_TOO_FAR, LINE_MAX, TEXT_MAX, Effect, Ledger

SECTIONS = frozenset(
    {"global", "defaults", "frontend", "backend", "listen", "resolvers", "peers", "userlist", "mailers", "program"}
    | {"http-errors", "ring", "log-forward", "log-profile", "cache", "fcgi-app", "crt-store", "traces", "acme"}
)
_ESCAPES = {"n": "\n", "r": "\r", "t": "\t", **{character: character for character in " #\\'\"$"}}
_VARIABLE = re.compile(r"\$(?:\{(\w+)(?:\[\*\])?(?:-([^}]*))?\}|(\w+))")
_ADDRESS_AT = {"bind": 1, "dispatch": 1, "listen": 2, "frontend": 2, "server": 2, "server-template": 3}
"""This is the position of the address in each line that has one."""
_LineTest = Callable[[tuple[str, ...]], bool]
_TEMPLATE = re.compile(r"\{\{|\{%|<%|\{#")


@dataclass(frozen=True, slots=True)
class Line:
    """A Line is a line's number and its words, with quotes, escapes and variables resolved."""

    number: int
    words: tuple[str, ...]
    unset: tuple[str, ...] = ()  # These variables are not set here, so the words lack their values.

    @property
    def text(self) -> str:
        """Return the line for a note, without the password of a statistics page."""
        return " ".join(self.words[:2] if self.words[:2] == ("stats", "auth") else self.words)


@dataclass(slots=True)
class Section:
    """A Section is a header line, such as "backend web", and the lines below it."""

    kind: str
    name: str
    head: Line
    lines: list[Line] = field(default_factory=list)

    @property
    def numbers(self) -> tuple[int, ...]:
        return (self.head.number, *(line.number for line in self.lines))

    @property
    def title(self) -> str:
        return f"{self.kind} {self.name}".strip()


def sections(
    files: JoinedFiles, environment: Mapping[str, str], ledger: Ledger, is_obstacle: _LineTest
) -> list[Section]:
    """Split the files into sections. A section ends with its file.

    `environment` has the variables that HAProxy would see. `setenv` and `presetenv` in a file add to them.
    """
    variables = dict(environment)
    result: list[Section] = []
    for line in _outside_conditions(_lines(files, variables, ledger), ledger, is_obstacle):
        keyword = line.words[0]
        if keyword in SECTIONS:
            result.append(Section(keyword, line.words[1] if len(line.words) > 1 else "", line))
        elif result and files.index(result[-1].head.number) == files.index(line.number):
            result[-1].lines.append(line)
        else:
            ledger.note(line.number, line.text, "it comes before the first section of its file", Effect.LOST)
            continue
        if keyword in ("setenv", "presetenv") and len(line.words) > 2 and result[-1].kind == "global":
            ledger.keep(line.number)
            if keyword == "setenv" or line.words[1] not in variables:
                variables[line.words[1]] = line.words[2]
                if line.unset:  # Its value is unknown too.
                    del variables[line.words[1]]
    return result


def _lines(files: JoinedFiles, variables: Mapping[str, str], ledger: Ledger) -> Iterator[Line]:
    """Yield the lines that have words, and enter them in the ledger. Raises ConfigError if variables add too much."""
    added = 0
    for number, raw in enumerate((raw for text in files.texts for raw in text.split("\n")), 1):
        if _TEMPLATE.search(re.split(r"(?:^|\s)#", raw)[0]):
            advice = "this is a line of a template: import the file that the template generates"
            ledger.note(number, raw.strip(), advice, Effect.LOST)
            continue
        words, unset = _words(raw, variables)
        if "$" in raw and words:
            words = _with_addresses_expanded(words, variables, unset)
        length = sum(map(len, words))
        added += max(0, length - len(raw))
        if length > LINE_MAX or added > TEXT_MAX:
            file, in_file = files.locate(number)
            raise ConfigError(f"{file}: line {in_file}: {EXPANDS_TOO_FAR}")
        if words:
            ledger.enter(number, " ".join(words))
            line = Line(number, words, tuple(unset))
            if unset and words[0] in ("bind", "dispatch", "server", "server-template"):
                note_unset(ledger, line)
            else:
                yield line


def note_unset(ledger: Ledger, line: Line) -> None:
    """Report that something is left out because this line uses variables that are not set."""
    advice = "the variable is not set here: export it, and import again"
    ledger.note(line.number, f"${', $'.join(line.unset)}", advice, Effect.LOST)


def _with_addresses_expanded(words: tuple[str, ...], variables: Mapping[str, str], unset: list[str]) -> tuple[str, ...]:
    """Expand the variables in a line's addresses, where HAProxy needs no quotes. Add missing ones to `unset`."""
    length = 0

    def value(use: re.Match[str]) -> str:
        nonlocal length
        name = use[1] or use[2]
        if name not in variables:
            unset.append(name)
        text = variables.get(name, "") if length <= LINE_MAX else ""  # The caller refuses a longer line.
        length += len(text)
        return text

    return tuple(
        re.sub(r"\$(?:\{(\w+)\}|(\w+))", value, word)
        if position == _ADDRESS_AT.get(words[0]) or (position and words[position - 1] == "addr")
        else word
        for position, word in enumerate(words)
    )


def _outside_conditions(lines: Iterator[Line], ledger: Ledger, is_obstacle: _LineTest) -> Iterator[Line]:
    """Yield the lines outside `.if` blocks. The importer cannot evaluate those conditions, so it skips the blocks.

    A line that would keep the section around its block from being imported counts as if the condition held.
    """
    depth, has_own_section = 0, False
    for line in lines:
        keyword = line.words[0]
        if keyword == ".if":
            depth += 1
        has_own_section = bool(depth) and (has_own_section or keyword in SECTIONS)
        if depth and (has_own_section or not is_obstacle(line.words)):
            advice = "it depends on .if: delete the blocks that do not apply and the directives, and import again"
            ledger.note(line.number, line.text, advice, Effect.LOST)
        elif keyword.startswith("."):
            ledger.note(line.number, line.text, "it only makes HAProxy print a message", Effect.NOTHING)
        else:
            yield line
        if keyword == ".endif":
            depth = max(0, depth - 1)


def _words(raw: str, variables: Mapping[str, str]) -> tuple[tuple[str, ...], list[str]]:
    """Split a line into words. Also return the variables that it uses but that are not set."""
    if not re.search(r"""["'\\]""", raw):
        return tuple(raw.partition("#")[0].split()), []
    words: list[str] = []
    unset: list[str] = []
    word = ""
    quote = ""
    inside = False  # This is true within a word, which may be empty if it is quoted.
    position = 0
    while position < len(raw):
        character = raw[position]
        position += 1
        if quote == "'":
            if character == "'":
                quote = ""
            else:
                word += character
        elif character == "\\" and position < len(raw):
            hexadecimal = re.compile(r"x([0-9A-Fa-f]{2})").match(raw, position)
            if hexadecimal:
                word += chr(int(hexadecimal[1], 16))
                position += 3
            else:
                word += _ESCAPES.get(raw[position], f"\\{raw[position]}")
                position += 1
            inside = True
        elif character == '"':
            quote = "" if quote else '"'
            inside = True
        elif quote and character == "$" and (match := _VARIABLE.match(raw, position - 1)):
            name = match[1] or match[3]
            value = variables.get(name, match[2])
            if value is None:
                unset.append(name)
            if len(word) > LINE_MAX:
                break
            word += value or ""
            position = match.end()
        elif quote:
            word += character
        elif character == "'":
            quote = "'"
            inside = True
        elif character == "#":
            break
        elif character.isspace():
            if inside:
                words.append(word)
            word = ""
            inside = False
        else:
            word += character
            inside = True
    if inside:
        words.append(word)
    return tuple(words), unset
