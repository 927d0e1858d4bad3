"""Formats the results of the site with BGP as Markdown."""

from collections import Counter
from collections.abc import Sequence

from e2e.day import rules as pair_rules
from e2e.day.bgp import rules
from e2e.day.bgp.records import RoutedRecords
from e2e.day.records import GALE, Period
from e2e.day.report import table

LEGEND = """\
A pause is the longest wait of a client, in seconds. "broken" counts open connections, and "failed" new ones. "DSR"
stands for l2 and l3. "withdrawn" names the load balancers that lost their routes, and "status" is the worst that
any gale-lb reported. "!" marks an event in which a rule was broken."""
IMPACTS = {"not_served": "not serving", "in_doubt": "in doubt", "none": "a problem"}
MODES = {"l4": ("l4",), "DSR": ("l2", "l3")}


def _row(records: RoutedRecords, period: Period, *, is_wrong: bool) -> dict[str, str]:
    row = {"event": "! " * is_wrong + period.title, "seconds": f"{period.end_s - period.start_s:.0f}"}
    requests = pair_rules.requests_by_kind(records, GALE, period)
    for name, modes in MODES.items():
        cells = [pair_rules.measure(own) for kind, own in requests.items() if kind.startswith(modes)]
        row[f"{name} pause"] = f"{max((max(cell.outage_s, cell.stall_s) for cell in cells), default=0):.2f}"
        row[f"{name} broken"] = str(sum(cell.broken for cell in cells))
        row[f"{name} failed"] = str(sum(cell.failed for cell in cells))
    lost = Counter((change.machine, change.version) for change in rules.withdrawals(records, period))
    times = {machine: count for (machine, _), count in reversed(lost.most_common())}
    row["withdrawn"] = ", ".join(name + f" {n}x" * (n > 1) for name, n in sorted(times.items())) or "none"
    impacts = {status.impact for status in records.statuses if period.has(status.at_s) and status.problems}
    return row | {"status": next((text for impact, text in IMPACTS.items() if impact in impacts), "no problems")}


def progress(records: RoutedRecords, period: Period) -> str:
    seen = "; ".join(f"{name} {text}" for name, text in _row(records, period, is_wrong=False).items() if text != "0")
    return "\n    WRONG ".join([seen.removeprefix("event "), *rules.judge_period(records, period)])


def summary(records: RoutedRecords, wrong: Sequence[str]) -> str:
    rows = [
        _row(records, period, is_wrong=any(text.startswith(f"{period.title}: ") for text in wrong))
        for period in records.periods
    ]
    parts = [LEGEND, table([list(rows[0]), *(list(row.values()) for row in rows)])] if rows else []
    return "\n\n".join([*parts, "\n".join(f"- WRONG {text}" for text in wrong) or "Every rule held."])
