"""Cuts haproxy.cfg into sections of lines of words, by the rules of HAProxy's manual, chapter 2."""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from gale.errors import ConfigError
from gale.importers.model import EXPANDS_TOO_FAR, LINE_MAX, TEXT_MAX, Effect, Ledger

SECTIONS = frozenset(
    {"global", "defaults", "frontend", "backend", "listen", "resolvers", "peers", "userlist", "mailers", "program"}
    | {"http-errors", "ring", "log-forward", "log-profile", "cache", "fcgi-app", "crt-store", "traces", "acme"}
)
_ESCAPES = {"n": "\n", "r": "\r", "t": "\t", **{each: each for each in " #\\'\"$"}}
_VARIABLE = re.compile(r"\$(?:\{(\w+)(?:\[\*\])?(?:-([^}]*))?\}|(\w+))")
_TEMPLATE = re.compile(r"\{\{|\{%|<%|\{#")


@dataclass(frozen=True, slots=True)
class Line:
    number: int
    words: tuple[str, ...]

    @property
    def text(self) -> str:
        return " ".join(self.words)


@dataclass(slots=True)
class Section:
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


def sections(text: str, environment: Mapping[str, str], ledger: Ledger) -> list[Section]:
    """`environment`: the variables that HAProxy would see. `setenv` and `presetenv` in the file change it."""
    variables = dict(environment)
    found: list[Section] = []
    for line in _outside_conditions(_lines(text, variables, ledger), ledger):
        keyword = line.words[0]
        if keyword in SECTIONS:
            found.append(Section(keyword, line.words[1] if len(line.words) > 1 else "", line))
        elif found:
            found[-1].lines.append(line)
        else:
            ledger.note(line.number, line.text, "it stands before the first section", Effect.NOTHING)
            continue
        if keyword in ("setenv", "presetenv") and len(line.words) > 2 and found[-1].kind == "global":
            ledger.keep(line.number)
            if keyword == "setenv" or line.words[1] not in variables:
                variables[line.words[1]] = line.words[2]
    return found


def _lines(text: str, variables: Mapping[str, str], ledger: Ledger) -> Iterator[Line]:
    added = 0
    for number, raw in enumerate(text.split("\n"), 1):
        if _TEMPLATE.search(re.split(r"(?:^|\s)#", raw)[0]):
            advice = "this is a line of a template: import the file that the template makes"
            ledger.note(number, raw.strip(), advice, Effect.LOST)
            continue
        words, unset = _words(raw, variables)
        length = sum(map(len, words))
        added += max(0, length - len(raw))
        if length > LINE_MAX or added > TEXT_MAX:
            raise ConfigError(f"{ledger.file}: line {number}: {EXPANDS_TOO_FAR}")
        if words:
            ledger.enter(number, " ".join(words))
            if unset:
                ledger.note(
                    number,
                    f"${', $'.join(unset)}",
                    "the variable is not set here: export it, and import again",
                    Effect.LOST,
                )
            yield Line(number, words)


def _outside_conditions(lines: Iterator[Line], ledger: Ledger) -> Iterator[Line]:
    """gale-ctl does not know what HAProxy would answer to .if, so it skips what depends on it."""
    depth = 0
    for line in lines:
        keyword = line.words[0]
        if keyword == ".if":
            depth += 1
        if depth:
            advice = "depends on .if: delete the blocks that do not hold, and the directives, and import again"
            ledger.note(line.number, line.text, advice, Effect.LOST)
        elif keyword.startswith("."):
            ledger.note(line.number, line.text, "is a message of HAProxy", Effect.NOTHING)
        else:
            yield line
        if keyword == ".endif":
            depth = max(0, depth - 1)


def _words(raw: str, variables: Mapping[str, str]) -> tuple[tuple[str, ...], list[str]]:
    """The words of a line, and the variables in it that are not set."""
    if not re.search(r"""["'\\]""", raw):
        return tuple(raw.partition("#")[0].split()), []
    words: list[str] = []
    unset: list[str] = []
    word, quote, inside, position = "", "", False, 0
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
                word, position = word + chr(int(hexadecimal[1], 16)), position + 3
            else:
                word, position = word + _ESCAPES.get(raw[position], f"\\{raw[position]}"), position + 1
            inside = True
        elif character == '"':
            quote, inside = "" if quote else '"', True
        elif quote and character == "$" and (match := _VARIABLE.match(raw, position - 1)):
            name = match[1] or match[3]
            value = variables.get(name, match[2])
            if value is None:
                unset.append(name)
            if len(word) > LINE_MAX:
                break
            word, position = word + (value or ""), match.end()
        elif quote:
            word += character
        elif character == "'":
            quote, inside = "'", True
        elif character == "#":
            break
        elif character.isspace():
            if inside:
                words.append(word)
            word, inside = "", False
        else:
            word, inside = word + character, True
    if inside:
        words.append(word)
    return tuple(words), unset
