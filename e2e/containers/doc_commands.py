"""What a document says to type, and on which machines: blocks behind <!-- type on NAME, NAME -->."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from e2e.containers.base import ROOT

GETTING_STARTED = ROOT / "docs/GETTING-STARTED.md"
CLIENTS = ROOT / "docs/HIGH-AVAILABILITY.md"
_MARKED = re.compile(r"<!-- type on (.+?) -->\n(?:<!-- run -->\n)?```\n(.*?)```", re.DOTALL)
_SEVERAL = ", lb-"


@dataclass(frozen=True, slots=True)
class Block:
    """`where`: the machines' names, or words for them."""

    where: tuple[str, ...]
    text: str


def blocks(document: Path) -> Iterator[Block]:
    for where, text in _MARKED.findall(document.read_text()):
        yield Block(tuple(where.split(", ")) if _SEVERAL in where else (where,), text)
