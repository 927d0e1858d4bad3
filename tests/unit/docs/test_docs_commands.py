"""Checks that every gale command in the manual is valid, and that every block of commands can be pasted into a
shell."""

import re
import subprocess
import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.command_lines import PROGRAMS, expansions, usage_error

ROOT = Path(__file__).parents[3]
FILES = [*sorted(ROOT.glob("*.md")), *sorted((ROOT / "docs").rglob("*.md")), *sorted((ROOT / "cmd").glob("*.toml"))]
BLOCK = re.compile(r"^ *```(\w*)\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
COMMANDS = ("", "text")
"""Blocks with these languages contain commands to paste, or usage lines."""
BEFORE = r"^|(?:sudo|do|then|--|[;|(]|&&) |\$\(|=-/usr/local/bin/"
CALL = re.compile(rf"(?:{BEFORE})(gale-(?:ctl|lab|lb|node)) (.*)")
BEYOND = re.compile(r" {2,}| #|;| &&| \|\|?(?= )| >|\)")
"""A command ends at a comment, at another command, or at a shell operator."""


def calls(line: str) -> Iterator[tuple[str, str]]:
    """Yield the program and arguments of each command in a line, including nested ones after `gale-lab exec lb-0
    --`."""
    call = CALL.search(line.strip())
    while call:
        words = BEYOND.split(call[2], maxsplit=1)[0]
        closes_outer_quote = words[-1:] in ("'", '"') and words.count(words[-1]) % 2
        yield call[1], words[:-1] if closes_outer_quote else words
        call = CALL.search(call[2])


def named() -> Iterator[tuple[str, str, str, bool]]:
    """Yield the file, program and arguments of each command in the manual, and whether it must be complete."""
    for file in FILES:
        text, name = file.read_text(), str(file.relative_to(ROOT))
        for line in (line for kind, block in BLOCK.findall(text) if kind in COMMANDS for line in block.splitlines()):
            yield from ((name, *call, True) for call in calls(line))
        for code in re.findall(r"`([^`]+)`", BLOCK.sub("", text)):
            yield from ((name, *call, False) for call in calls(" ".join(code.replace("\n#", " ").split())))


CALLS = sorted(set(named()))
TYPED = re.compile(r"\s*(?:sudo|curl|make|python|systemctl|arping|ping|eval|export|cd|ssh|scripts/|\.venv/|gale-)")
REMARK = re.compile(r"\S {2,}[^#\s]|<[a-z][a-z -]*>|…")
"""A shell would misread an unmarked remark after a gap, a placeholder in angle brackets, or an ellipsis."""


def pasted() -> Iterator[tuple[str, str]]:
    """Yield the file name and the text of each block of commands."""
    for file in (file for file in FILES if file.suffix == ".md"):
        for kind, block in BLOCK.findall(file.read_text()):
            if not kind and TYPED.match(block):
                yield file.name, textwrap.dedent(block)


def unpasteable(block: str) -> list[str]:
    """Return the lines of a block that a shell would misread, and its syntax errors."""
    lines = (re.sub(r"(^|\s)#.*", "", line) for line in block.splitlines())
    syntax = subprocess.run(["bash", "-n"], input=block, capture_output=True, text=True, check=False).stderr
    return [line for line in lines if REMARK.search(line)] + syntax.splitlines()


def test_every_block_of_commands_can_be_pasted_whole() -> None:
    blocks = list(pasted())
    assert len(blocks) > 40
    assert not [(file, wrong) for file, block in blocks if (wrong := unpasteable(block))]


@pytest.mark.parametrize(
    "block",
    [
        "gale-ctl top                  live",
        "sudo git clone <this repository> /opt/gale",
        "sudo apt-get install ./gale_…_amd64.deb",
        "for ip in 192.0.2.1; do gale-ctl tls issue lb $ip",
    ],
)
def test_a_block_that_cannot_be_pasted_would_be_found(block: str) -> None:
    assert unpasteable(block)


def test_there_are_calls_of_every_program() -> None:
    assert {program for _, program, _, _ in CALLS} == set(PROGRAMS)
    assert len(CALLS) > 100


@pytest.mark.parametrize("file", sorted({file for file, _, _, _ in CALLS}))
def test_every_command_in_the_manual_is_valid(file: str) -> None:
    wrong = [
        f"{program} {words}: {why}"
        for where, program, words, whole in CALLS
        if where == file
        for arguments in expansions(words)
        if (why := usage_error(program, arguments, whole))
    ]
    assert not wrong


@pytest.mark.parametrize(
    "call",
    [
        "gale-ctl node drane web-1",
        "gale-ctl node drain web-1 --wayt",
        "gale-ctl node drain",
        "gale-ctl cluster status -o jsn",
        "gale-ctl counters now",
        "gale-lab exec lb-0 -- gale-ctl cluster states",
        "sudo gale-lb --conf lb.toml",
    ],
)
def test_a_wrong_call_would_be_found(call: str) -> None:
    assert any(
        usage_error(program, arguments, True) for program, words in calls(call) for arguments in expansions(words)
    )
