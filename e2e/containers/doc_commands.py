"""Extracts the commands that a page of the manual tells the reader to run.

They are the code blocks that follow a marker of the form <!-- type on NAME, NAME -->.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from e2e.containers.base import ROOT

README = ROOT / "README.md"
GETTING_STARTED = ROOT / "docs/GETTING-STARTED.md"
CLIENTS = ROOT / "docs/HIGH-AVAILABILITY.md"
_MARKED = re.compile(r"<!-- type on (.+?) -->\n(?:<!-- run -->\n)?```\n(.*?)```", re.DOTALL)
_SEVERAL = ", lb-"


@dataclass(frozen=True, slots=True)
class Block:
    """A Block is one marked code block. `where` has the names of the machines to run it on, or describes them."""

    where: tuple[str, ...]
    text: str


def blocks(document: Path) -> Iterator[Block]:
    for where, text in _MARKED.findall(document.read_text()):
        yield Block(tuple(where.split(", ")) if _SEVERAL in where else (where,), text)


def documented(document: Path, where: str) -> str:
    """Return the only block that a page tells the reader to type on this machine."""
    (text,) = (block.text for block in blocks(document) if block.where == (where,))
    return text


def readme_block(section: str, language: str = "") -> str:
    """Return the first code block in this language below a heading of the README."""
    below = README.read_text().partition(f"\n## {section}\n")[2]
    return next(text for kind, text in re.findall(r"```(\w*)\n(.*?)```", below, re.DOTALL) if kind == language)


def quick_start() -> str:
    """Return the lb.toml of the README's quick start."""
    return readme_block("Quick start", "toml")
