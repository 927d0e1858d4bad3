"""Renders tables and lines for the width of the terminal. Lines in files are not wrapped."""

from collections.abc import Iterable

from rich.console import Console, RenderableType
from rich.measure import Measurement
from rich.table import Table
from rich.text import Text

_UNWRAPPED_WIDTH = 1_000
"""Wide enough that no line is wrapped."""
_HOME, _REST_OF_LINE, _REST_OF_SCREEN = "\x1b[H", "\x1b[K", "\x1b[J"
"""Control sequences: move the cursor to the top left corner, clear the rest of the line or screen."""


def render_text(shown: Iterable[RenderableType], again: bool) -> str:
    """`again`: on a terminal, the text replaces the last one."""
    console, pieces = Console(emoji=False), list(shown)  # else the :cd: of a MAC address becomes a picture
    width = least_width(console, pieces) if console.is_terminal else _UNWRAPPED_WIDTH
    console.size = width, console.height  # with TERM=dumb, rich ignores a width without a height
    with console.capture() as text:
        for piece in pieces:
            console.print(Text(piece) if isinstance(piece, str) else piece, soft_wrap=isinstance(piece, str))
    return in_place(text.get()) if again and console.is_terminal else text.get()


def least_width(console: Console, shown: Iterable[RenderableType]) -> int:
    """The terminal's width, or more if a table needs it to show its longest words whole."""
    return max([console.width, *(_fit(console, one) for one in shown if isinstance(one, Table))])


def _fit(console: Console, table: Table) -> int:
    """Shrink the columns of a table that is too wide, but not below their longest words. Returns its width."""
    boundless = console.options.update(max_width=_UNWRAPPED_WIDTH)
    if Measurement.get(console, boundless, table).maximum <= console.width:
        return 0
    table.padding, table.pad_edge = (0, 1, 0, 0), False
    cells = [[Measurement.get(console, boundless, cell) for cell in (it.header, *it.cells)] for it in table.columns]
    most = [max(cell.maximum for cell in column) for column in cells]
    least = [
        most[at] if table.columns[at].no_wrap else max(cell.minimum for cell in column)
        for at, column in enumerate(cells)
    ]
    room = console.width - sum(least) - len(cells) + 1
    wishes = sorted((most[at] - least[at], at) for at in range(len(cells)))
    for left, (wish, at) in zip(range(len(cells), 0, -1), wishes, strict=True):
        extra = max(0, min(wish, room // left))
        table.columns[at].width, room = least[at] + extra, room - extra
    return sum(column.width or 0 for column in table.columns) + len(cells) - 1


def in_place(text: str) -> str:
    """Replace the terminal's content line by line. Clearing the whole screen first would flicker."""
    return _HOME + text.replace("\n", f"{_REST_OF_LINE}\n") + _REST_OF_SCREEN
