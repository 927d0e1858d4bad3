"""Renders tables and lines to fit the terminal. Output to a file or pipe is not wrapped."""

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from rich.console import Console, RenderableType
from rich.measure import Measurement
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

_READABLE_WIDTH = 24
"""Text is not wrapped into a column that is narrower than this."""
_COLUMNS_KEPT = 2  # These never move below their row.
_GAP = 2  # Each column has a space on both sides.
_UNWRAPPED_WIDTH = 1_000
"""This width is large enough that no line is wrapped."""
_HOME, _REST_OF_LINE, _REST_OF_SCREEN = "\x1b[H", "\x1b[K", "\x1b[J"
"""These ANSI sequences move the cursor to the top left corner, and clear the rest of the line or screen."""


def render_text(shown: Iterable[RenderableType], again: bool) -> str:
    """Render tables and lines as text. With `again`, the text replaces the previous output on a terminal."""
    console = Console(emoji=False)  # Otherwise the ":cd:" in a MAC address would become an emoji.
    width = console.width if console.is_terminal else _UNWRAPPED_WIDTH
    console.size = width, console.height  # with TERM=dumb, rich ignores a width without a height
    with console.capture() as captured:
        for piece in shown:
            if isinstance(piece, str):  # The terminal wraps these itself, so that commands in them can be copied.
                console.print(Text(piece), soft_wrap=True)
            else:
                for part in fitted(console, piece) if isinstance(piece, Table) else [piece]:
                    console.print(part)
    text = re.sub(r"(?<! ) +$", "", captured.get(), flags=re.MULTILINE)
    return in_place(text) if again and console.is_terminal else text


def fitted(console: Console, table: Table) -> Iterator[RenderableType]:
    """Yield a table in a form that is no wider than the terminal, and loses nothing.

    Cells are wrapped between words. If that is not enough, the last columns move to a line of their own below each row,
    where each value follows its heading. A word is broken only if it does not fit even then.
    """
    boundless = console.options.update(max_width=_UNWRAPPED_WIDTH)
    if Measurement.get(console, boundless, table).maximum <= console.width:
        yield table
        return
    widest, narrowest = [], []
    for column in table.columns:
        sizes = [Measurement.get(console, boundless, cell) for cell in (column.header, *column.cells)]
        widest.append(max(size.maximum for size in sizes))
        words = max(size.minimum for size in sizes)
        text = max((size.maximum for size in sizes[1:]), default=0)
        narrowest.append(widest[-1] if column.no_wrap else max(words, min(text, _READABLE_WIDTH)))
    kept = len(table.columns)
    while kept > _COLUMNS_KEPT and sum(narrowest[:kept]) + _GAP * kept > console.width:
        kept -= 1
    widths = _share_out(console.width - _GAP * kept, narrowest[:kept], widest[:kept])

    def part(show_header: bool) -> Table:
        columns = (
            replace(column.copy(), width=width, no_wrap=False, overflow="fold")
            for column, width in zip(table.columns, widths, strict=False)
        )
        return Table(*columns, box=None, show_header=show_header)

    rows = part(table.show_header)
    for cells in zip(*(column.cells for column in table.columns), strict=True):
        rows.add_row(*cells[:kept])
        moved = [
            Text.assemble((f"{column.header}: " if column.header else "", "dim"), value)
            for column, cell in zip(table.columns[kept:], cells[kept:], strict=True)
            if (value := cell if isinstance(cell, Text) else console.render_str(str(cell), highlight=False))
        ]
        if moved:
            yield from (rows, Padding(Text("; ").join(moved), (0, 0, 0, 5)))
            rows = part(show_header=False)
    if rows.row_count or rows.show_header:
        yield rows


def _share_out(total: int, narrowest: Sequence[int], widest: Sequence[int]) -> list[int]:
    """Return the widths of columns. They share the spare width equally, but none gets more than it needs."""
    widths = list(narrowest)
    while sum(widths) > total and max(widths) > 1:
        widths[widths.index(max(widths))] -= 1
    spare = total - sum(widths)
    needs = sorted((wanted - widths[index], index) for index, wanted in enumerate(widest))
    for done, (need, index) in enumerate(needs):
        extra = max(0, min(need, spare // (len(widths) - done)))
        widths[index] += extra
        spare -= extra
    return widths


def in_place(text: str) -> str:
    """Add the sequences that overwrite the terminal line by line. Clearing the whole screen first would flicker."""
    return _HOME + text.replace("\n", f"{_REST_OF_LINE}\n") + _REST_OF_SCREEN
