"""Finds the procedures in the guides for operators, so that tests can type exactly what the guides say."""

import re
import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from e2e.containers.base import ROOT

GUIDES = ("RECOVERY.md", "OPERATING.md", "UPGRADING.md", "SECURITY.md", "CLUSTERS.md")
_HEADING = re.compile(r"(?m)^##+ (.*)\n")
_BLOCK = re.compile(r"(?ms)^ *```(\w*)\n(.*?)^ *```")


@dataclass(frozen=True, slots=True)
class Procedure:
    """A Procedure is one section of a guide, without its subsections."""

    title: str
    text: str

    @staticmethod
    def named(title: str, guides: Sequence[str] = (*GUIDES, "PAIR.md")) -> "Procedure":
        (found,) = (section for section in _sections(guides) if section.title == title)
        return found

    @property
    def blocks(self) -> list[str]:
        """Return the blocks of commands and of configuration, but not those that show output."""
        return [textwrap.dedent(block) for language, block in _BLOCK.findall(self.text) if language != "text"]

    def quotes(self, command: str) -> str:
        """Return a command, after checking that a sentence of this section has it."""
        assert f"`{command}`" in self.text, f"{self.title} does not mention {command}"
        return command


def _sections(guides: Sequence[str] = GUIDES) -> Iterator[Procedure]:
    for guide in guides:
        _, *parts = _HEADING.split((ROOT / "docs" / guide).read_text())
        yield from map(Procedure, parts[::2], parts[1::2])


def procedures() -> list[Procedure]:
    """Return the sections that have a block to type, numbered steps, or a command with sudo.

    PAIR.md has only one procedure for a running cluster. Its other sections are recipes for setting one up.
    """
    sections = [*_sections(), Procedure.named("Working alone for a while")]
    return [section for section in sections if section.blocks or re.search(r"(?m)^1\. |`sudo ", section.text)]
