"""Formats the results of a day as Markdown."""

from collections.abc import Sequence

from e2e.day import rules
from e2e.day.records import PRODUCTS, Period, Records

LEGEND = """\
Each cell has gale's result, a slash, and that of HAProxy, nginx and keepalived. A result is the longest outage in
seconds, followed by the number of broken connections, as in "3x", if there were any. "!" marks a cell that breaks a
rule. "." means that neither product broke a connection, failed a request, or had an outage of half a second."""


def table(rows: Sequence[Sequence[str]]) -> str:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    rows = [rows[0], ["-" * width for width in widths], *rows[1:]]
    return "\n".join(f"| {' | '.join(map(str.ljust, row, widths))} |" for row in rows)


def _cell(period: Period, kind: str, both: tuple[rules.Cell, rules.Cell]) -> str:
    is_wrong = any(rules.compare(kind, *both, is_quiet=period.is_quiet))
    if not is_wrong and not any(cell.broken or cell.failed or cell.outage_s >= 0.5 for cell in both):
        return "."
    return "! " * is_wrong + " / ".join(
        f"{cell.outage_s:.1f}" + f" {cell.broken}x" * (cell.broken > 0) for cell in both
    )


def _row(records: Records, period: Period) -> dict[str, str]:
    cells = rules.cells(records, period)
    moves = (sum(move.product == name and period.has(move.at_s) for move in records.moves) for name in PRODUCTS)
    return {
        "event": period.title,
        "seconds": f"{period.end_s - period.start_s:.0f}",
        "moves": " / ".join(map(str, moves)),
        "failed requests": " / ".join(str(sum(both[side].failed for both in cells.values())) for side in (0, 1)),
        "on backup": " / ".join(str(sum(both[side].on_backup for both in cells.values())) for side in (0, 1)),
        **{kind: _cell(period, kind, both) for kind, both in cells.items()},
    }


def progress(records: Records, period: Period) -> str:
    seen = "; ".join(f"{name} {text}" for name, text in _row(records, period).items() if text != ".")
    return "\n    WRONG ".join([seen.removeprefix("event "), *rules.judge_period(records, period)])


def summary(records: Records, wrong: Sequence[str]) -> str:
    parts = []
    if rows := [_row(records, period) for period in records.periods]:
        columns = list(dict.fromkeys(name for row in rows for name in row))
        parts += [LEGEND, table([columns, *([row.get(name, "") for name in columns] for row in rows)])]
    if levels := rules.levels(records):
        measured = ([period.title, *(f"{value:.0f}" for value in row.values())] for period, row in levels.items())
        parts.append(table([["gale-lb", *next(iter(levels.values()))], *measured]))
    return "\n\n".join(
        [*parts, "\n".join(f"- WRONG {text}" for text in wrong) or "Every rule held, or the difference is a known one."]
    )
