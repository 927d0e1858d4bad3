"""Fills in the parts of the manual's pages between <!-- generated: NAME --> and <!-- end -->.

The text around those markers is written by hand.
"""

import re
from pathlib import Path

from docgen import commands, drivers, keys, monitoring, troubleshooting
from docgen.markdown import REFERENCE, Sections, relative_links

SECTIONS: Sections = {
    **keys.SECTIONS,
    **commands.SECTIONS,
    **drivers.SECTIONS,
    **monitoring.SECTIONS,
    **troubleshooting.SECTIONS,
}
PAGES = *sorted(REFERENCE.glob("*.md")), drivers.PAGE
MARKED = re.compile(r"(<!-- generated: (.+?) -->\n).*?(<!-- end -->\n)", re.DOTALL)


def filled(text: str) -> str:
    """Return a page with the present content between its markers."""

    def fill(marked: re.Match[str]) -> str:
        content = relative_links("\n\n".join(SECTIONS[marked[2]]()))
        return f"{marked[1]}\n{content}\n\n{marked[3]}"

    return MARKED.sub(fill, text)


def outdated() -> dict[Path, str]:
    """Return the text that each outdated page should have."""
    pages = {page: page.read_text() for page in PAGES}
    return {page: wanted for page, text in pages.items() if (wanted := filled(text)) != text}
