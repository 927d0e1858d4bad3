"""Renders tables and lines to fit the terminal. Output to a file or pipe is not wrapped."""

from collections.abc import Iterable

from rich.console import Console, RenderableType
from rich.measure import Measurement
from rich.table import Table
from rich.text import Text

_UNWRAPPED_WIDTH = 1_000
"""This width is large enough that no line is wrapped."""
_HOME, _REST_OF_LINE, _REST_OF_SCREEN = "\x1b[H", "\x1b[K", "\x1b[J"
"""These ANSI sequences move the cursor to the top left corner, and clear the rest of the line or screen."""


def render_text(shown: Iterable[RenderableType], again: bool) -> str:
    """Render tables and lines as text. With `again`, the text replaces the previous output on a terminal."""
    console = Console(emoji=False)  # Otherwise the ":cd:" in a MAC address would become an emoji.
    pieces = list(shown)
    width = least_width(console, pieces) if console.is_terminal else _UNWRAPPED_WIDTH
    console.size = width, console.height  # with TERM=dumb, rich ignores a width without a height
    with console.capture() as text:
        for piece in pieces:
            console.print(Text(piece) if isinstance(piece, str) else piece, soft_wrap=isinstance(piece, str))
    return in_place(text.get()) if again and console.is_terminal else text.get()


def least_width(console: Console, shown: Iterable[RenderableType]) -> int:
    """Fit the tables to the terminal, and return its width, or more if a table needs that to keep its words whole."""
    return max([console.width, *(_fit(console, piece) for piece in shown if isinstance(piece, Table))])


def _fit(console: Console, table: Table) -> int:
    """Shrink the columns of a table that is too wide, but not below their longest words.

    Return the table's new width, or 0 if it already fits.
    """
    boundless = console.options.update(max_width=_UNWRAPPED_WIDTH)
    if Measurement.get(console, boundless, table).maximum <= console.width:
        return 0
    table.padding = (0, 1, 0, 0)
    table.pad_edge = False
    widest, narrowest = [], []
    for column in table.columns:
        sizes = [Measurement.get(console, boundless, cell) for cell in (column.header, *column.cells)]
        widest.append(max(size.maximum for size in sizes))
        narrowest.append(widest[-1] if column.no_wrap else max(size.minimum for size in sizes))
    # Share the spare width equally. Columns that need little come first, and leave their remainder to the others.
    count = len(table.columns)
    spare = console.width - sum(narrowest) - count + 1
    needs = sorted((widest[index] - narrowest[index], index) for index in range(count))
    for done, (need, index) in enumerate(needs):
        extra = max(0, min(need, spare // (count - done)))
        table.columns[index].width = narrowest[index] + extra
        spare -= extra
    return sum(column.width or 0 for column in table.columns) + count - 1


def in_place(text: str) -> str:
    """Add the sequences that overwrite the terminal line by line. Clearing the whole screen first would flicker."""
    return _HOME + text.replace("\n", f"{_REST_OF_LINE}\n") + _REST_OF_SCREEN
