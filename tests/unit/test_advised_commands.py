"""Checks that every gale command that a message, an alert or the status page advises is complete and valid.

The commands are taken from the strings in the source. A command ends at the first word of ordinary prose. Words in
capitals, and the values that an f-string inserts, stand for any argument. Docstrings are left out, because those of
commands become docs/reference/commands.md, which tests/unit/docs/test_docs_commands.py checks.
"""

import ast
import re
from collections.abc import Iterator
from itertools import product
from pathlib import Path

import click
import pytest

from tests.support.command_lines import PROGRAMS, usage_error

ROOT = Path(__file__).parents[2]
SOURCES = ("gale/**/*.py", "gale_lab/**/*.py")
TEXTS = ("monitoring/gale-alerts.yml", "monitoring/*.json", "gale/web/static/page.*", "debian/*.postinst")

VALUE, RAW_PATH = "VALUE", "UNQUOTED_PATH"
PATH_NAMES = re.compile(r"path|file|directory|folder|kept", re.IGNORECASE)
CALL = re.compile(r"(?<![\w/.-])(gale-(?:ctl|lab) (?=[a-z-])(?!gale-)|gale-(?:lb|node) (?=--))")
END = re.compile(r"""[,;:.?](?:\s|$)|[,;:.]?(?:[`"')<\n]|$)| &&""")
ARGUMENT = re.compile(r"-.*|.*[A-Z\d/=].*")
PROSE = re.compile(r"(?:asks|does|has|on|to|uses)\b")
"""After the name of a program, these words continue a sentence about it."""
MENTION = re.compile(r"(?:\b(?:[Mm]ade|written|ended here,) (?:by|with)|\bfrom|output of|file (?:for|that)) `?$")
"""After these words, a command is only named as the origin or the reader of something, so it needs no arguments."""
SUBJECT = re.compile(r" (?:has|does)\b")
"""The same holds before these words, which say what a command has done."""
OTHER_CALL = re.compile(rf"\b(?:chown|chmod|install -d|mount -t|rm|cp|mv|mkdir) (?:[^\s,;]*[^\s,;:] )*{RAW_PATH}")


def texts_of(node: ast.expr) -> list[str]:
    """Return the texts that an expression in a string can have, with a placeholder for what only a run can tell."""
    match node:
        case ast.Constant(value=str(text)):
            return [text]
        case ast.JoinedStr():
            return ["".join(parts) for parts in product(*map(texts_of, node.values))]
        case ast.FormattedValue():
            return texts_of(node.value)
        case ast.IfExp():
            return [*texts_of(node.body), *texts_of(node.orelse)]
    code = ast.unparse(node)
    return [RAW_PATH if PATH_NAMES.search(code) and "quote(" not in code else VALUE]


def strings_in(source: str) -> Iterator[str]:
    """Yield the strings of a Python module, except for its docstrings."""
    nodes = list(ast.walk(ast.parse(source)))
    skipped = {node.value for node in nodes if isinstance(node, ast.Expr)}
    skipped.update(part for node in nodes if isinstance(node, ast.JoinedStr) for part in node.values)
    for node in nodes:
        if isinstance(node, ast.Constant | ast.JoinedStr) and node not in skipped:
            yield from texts_of(node)


def command_words(program: str, words: list[str]) -> list[str]:
    """Return the words that belong to the command: its subcommands, and then all that do not look like prose."""
    command, taken = PROGRAMS[program], list[str]()
    for word, following in zip(words, [*words[1:], ""], strict=False):
        flags = [name for option in command.params if getattr(option, "is_flag", False) for name in option.opts]
        is_value = bool(taken) and taken[-1].startswith("--") and taken[-1] not in (*flags, "--help")
        if isinstance(command, click.Group) and not (is_value or word.startswith("-")):
            command = command.get_command(click.Context(command), word) or click.Command(word)
        elif not (is_value or "--" in taken or ARGUMENT.fullmatch(word) or _is_literal(command, word, following)):
            break
        taken.append(word)
    return taken


def _is_literal(command: click.Command, word: str, following: str) -> bool:
    """Return whether a word in lower case is an argument, as `web` is in `service set web --port 80`."""
    is_choice = any(word in getattr(parameter.type, "choices", ()) for parameter in command.params)
    return is_choice or (following.startswith("--") and word not in ("and", "or", "with"))


def advised(text: str) -> Iterator[tuple[str, list[str], bool]]:
    """Yield the program and the arguments of each command in a text, and whether it must be complete."""
    for call in CALL.finditer(text):
        rest = END.split(text[call.end() :], maxsplit=1)[0]
        if not PROSE.match(rest):
            words = command_words(program := call[1].strip(), rest.split())
            is_named = MENTION.search(text[: call.start()]) or SUBJECT.match(rest, len(" ".join(words)))
            yield program, words, not is_named


def mistakes(text: str) -> Iterator[str]:
    for program, words, whole in advised(text):
        if why := "a path needs shlex.quote" if RAW_PATH in words else usage_error(program, words, whole):
            yield f"{program} {' '.join(words)}: {why}"
        elif program == "gale-lb" and "--config" not in words:
            yield f"{program} {' '.join(words)}: it would read the default file"
    yield from (f"{call}: a path needs shlex.quote" for call in OTHER_CALL.findall(text))


def all_texts() -> Iterator[tuple[str, str]]:
    for file in (file for pattern in SOURCES for file in sorted(ROOT.glob(pattern))):
        if re.search(r"gale-|chown|mount -t", source := file.read_text()):
            yield from ((str(file.relative_to(ROOT)), text) for text in strings_in(source))
    for file in (file for pattern in TEXTS for file in sorted(ROOT.glob(pattern))):
        yield str(file.relative_to(ROOT)), re.sub(r"\{\{.*?\}\}", VALUE, " ".join(file.read_text().split()))


def test_every_advised_command_is_complete_and_valid() -> None:
    texts = list(all_texts())
    programs = [program for _, text in texts for program, _, _ in advised(text)]
    assert len(programs) > 200
    assert set(programs) == set(PROGRAMS)
    wrong = sorted({f"{file}: {mistake}" for file, text in texts for mistake in mistakes(text)})
    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize(
    "source",
    [
        'error = "see gale-ctl stats"',
        'error = f"run gale-ctl node drane {name} first"',
        'error = f"run gale-ctl node drain {name} --wayt first"',
        'error = ("run gale-ctl node" " drain first")',
        'error = f"run gale-ctl node list {name}, and try again"',
        'error = f"run gale-ctl cluster join {address} there"',
        "error = f\"run gale-ctl cluster token create{' --role nod' if is_node else ''}\"",
        'error = f"run gale-ctl restore --force {path}"',
        'error = f"it cannot be read: chown gale {path}"',
        'error = "gale-lb --detach removes them"',
    ],
)
def test_wrong_advice_would_be_found(source: str) -> None:
    assert [mistake for text in strings_in(source) for mistake in mistakes(text)]
