"""Finds the manual of this installation, for the messages that cite it.

A message cites a page by its path in the repository, such as docs/RECOVERY.md. The program that shows the message
substitutes its own copy, because the message may come from a machine on which gale is installed differently.
"""

import os
import re
import sys
from pathlib import Path

from gale.installed.installation import installation

_CITATION = re.compile(r"(?<![^\s(])docs/((?:reference/)?[\w-]+\.md)\b(#[\w-]+)?")
_RENAMED = {"reference/repairs.md": "RECOVERY.md"}
"""Load balancers up to 0.7.0 cite this page in the messages that they send. Its sections have kept their names."""
_GALE = Path(__file__).parents[1]
_DEBIAN_PREFIX, _DEBIAN_MANUAL = "/usr/lib/gale", Path("/usr/share/doc/gale")


def with_manual_paths(text: str) -> str:
    """Replace each citation by the page's file. A section is set apart, so that the path can be copied."""
    return _CITATION.sub(_located, text)


def _located(citation: re.Match[str]) -> str:
    page, section = citation.groups()
    page = _RENAMED.get(page, page)
    # setup.py puts a copy into the wheel. That also serves machines on which dpkg leaves out /usr/share/doc.
    candidates = [_GALE / "docs" / page, _GALE.parent / "docs" / page]
    if sys.prefix == _DEBIAN_PREFIX:
        candidates.insert(0, _DEBIAN_MANUAL / f"{page}.gz")
    path = next(filter(os.path.isfile, candidates), None)
    if path is None:
        return citation[0]
    return f"{path}{f' ({section})' if section else ''}{' in the container' if installation().is_image else ''}"
