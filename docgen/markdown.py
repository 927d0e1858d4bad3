"""Formats text as Markdown, and reads the docstrings that stand below declarations."""

import ast
import inspect
import re
import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache
from itertools import pairwise
from pathlib import Path

ROOT = Path(__file__).parents[1]
REFERENCE = ROOT / "docs" / "reference"
WIDTH = 120

Sections = Mapping[str, Callable[[], Iterator[str]]]
"""Each function yields the blocks of Markdown for the marker with its name."""


def paragraphs(text: str) -> list[str]:
    """Split a docstring into paragraphs of one line each."""
    return [" ".join(paragraph.split()) for paragraph in text.split("\n\n") if paragraph.strip()]


def wrapped(paragraph: str) -> str:
    return textwrap.fill(paragraph, WIDTH, break_long_words=False, break_on_hyphens=False)


def escaped(text: str) -> str:
    """Escape what Markdown would misread in plain text. Code between backticks stays as it is."""
    return re.sub(r"`[^`]*`|([*<[\\])", lambda match: f"\\{match[1]}" if match[1] else match[0], text)


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    first, *others = (f"| {' | '.join(row)} |" for row in (head, *rows))
    return "\n".join([first, "|---" * len(head) + "|", *others])


def manual_link(path: str) -> str:
    """Return a link to a path such as docs/NODES.md#problems, with the heading there as its text."""
    page, _, anchor = path.partition("#")
    headings = re.findall(r"^#+ (.+)$", (ROOT / page).read_text(), re.MULTILINE)
    for heading in headings:
        if anchor in ("", slug(heading)):
            return f"[{heading}]({path})"
    return f"[{anchor}]({path})"  # The test of the manual's links reports this one.


def slug(heading: str) -> str:
    """Return the anchor that GitHub and the site (mkdocs.yml) generate for a heading."""
    text = re.sub(r"\]\([^)]*\)", "", heading).lower()
    return re.sub(r"[^\w\- ]", "", text).strip().replace(" ", "-")


def relative_links(text: str) -> str:
    """Make links that begin at the repository's root, as they do in the code, work in docs/reference/."""
    return text.replace("](docs/reference/", "](").replace("](docs/", "](../")


def docstrings(owner: type) -> Mapping[str, str]:
    """Return the docstring below each attribute of a class, which Python itself does not keep."""
    statements = _statements(inspect.getfile(owner))
    (body,) = (part.body for part in statements if isinstance(part, ast.ClassDef) and part.name == owner.__name__)
    found = {}
    for statement, following in pairwise(body):
        match statement, following:
            case ast.AnnAssign(target=ast.Name(name)), ast.Expr(ast.Constant(str(text))):
                found[name] = inspect.cleandoc(text)
    return found


@cache
def _statements(file: str) -> list[ast.stmt]:
    return ast.parse(Path(file).read_text()).body
