"""Draws the README's chart of capacity and failover as SVG. It does no I/O, and equal results give equal text."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from html import escape
from typing import Any

from bench import failover
from bench.capacity import summary
from bench.capacity.cases import GALE, HAPROXY, NFTABLES, NGINX
from bench.capacity.results import Results, Rounds, capacity, ratio
from bench.tables import short

FILE = "docs/chart.svg"
TIMES = "\N{MULTIPLICATION SIGN}"
CAPACITIES = {
    "requests": "Requests a second",
    "connections": "Short connections a second",
    "download": "Download, Gbit/s",
}
FAILOVERS = {
    "Connections lost if the active one dies": (failover.DIES, failover.BROKEN, "%"),
    "Pause if the active one dies": (failover.DIES, failover.PAUSE, "s"),
    "Pause if two of them die": (failover.TWO_DIE, failover.PAUSE, "s"),
}
WIDTH, MARGIN, PANEL_WIDTH = 960, 20, 316
NAME_WIDTH, BAR_WIDTH, RATIO_END = 68, 100, 288
LINE, BAR_HEIGHT = 22, 14
STYLE = """\
text { font: 13px Helvetica, Arial, sans-serif; fill: #1f2328 }
.heading { font-size: 16px; font-weight: bold }
.strong { font-weight: bold }
.note { fill: #59636e; font-size: 12px }
.card { fill: #ffffff; stroke: #d1d9e0 }
.gale { fill: #0969da }
.rival { fill: #8c959f }
@media (prefers-color-scheme: dark) {
  text { fill: #f0f6fc }
  .note { fill: #9198a1 }
  .card { fill: #0d1117; stroke: #3d444d }
  .gale { fill: #4493f8 }
  .rival { fill: #6e7681 }
}
"""
"""The chart has its own background, so it is also readable on a page whose theme differs from the system's."""


@dataclass(frozen=True, slots=True)
class Bar:
    name: str
    value: float
    figure: str
    ratio: str = ""
    """This is gale's figure divided by this one."""


@dataclass(frozen=True, slots=True)
class Section:
    """A Section is one row of panels. Each panel has a title, and bars with a scale of their own."""

    heading: str
    panels: Mapping[str, Sequence[Bar]]


def sections(results: Mapping[str, Any]) -> list[Section]:
    cases = Results.from_stored(results["capacity"]["results"]).cases
    events = results["failover"]["results"]
    return [
        Section(
            "Capacity of one core (more is better)",
            {title: list(_capacity_bars(cases[case])) for case, title in CAPACITIES.items()},
        ),
        Section(
            "Failover with three machines, beside HAProxy with keepalived (less is better)",
            {title: list(_failover_bars(events[event], *figure)) for title, (event, *figure) in FAILOVERS.items()},
        ),
    ]


def _capacity_bars(rounds: Rounds) -> Iterator[Bar]:
    for name in (GALE, NFTABLES, NGINX, HAPROXY):
        spread = None if name == GALE else ratio(rounds[GALE], rounds[name])
        yield Bar(
            name, capacity(rounds[name]), summary.capacity_cell(rounds[name]), short(spread.median) if spread else ""
        )


def _failover_bars(event: Mapping[str, float], figure: str, unit: str) -> Iterator[Bar]:
    ours, theirs = (float(event[failover.column(name, figure)]) for name in (GALE, HAPROXY))
    yield Bar(GALE, ours, f"{short(ours, figure)} {unit}")
    yield Bar(HAPROXY, theirs, f"{short(theirs, figure)} {unit}", short(ours / theirs) if ours and theirs else "")


def description(results: Mapping[str, Any]) -> str:
    """Return all figures of the chart as sentences, for readers who cannot see it."""
    sentences = []
    for section in sections(results):
        sentences.append(f"{section.heading}.")
        for title, bars in section.panels.items():
            sentences.append(f"{title}: {', '.join(f'{bar.name} {bar.figure}' for bar in bars)}.")
    return " ".join(sentences).replace(summary.EXTRAPOLATED, " (extrapolated)")


def image(results: Mapping[str, Any]) -> str:
    """Return the Markdown that shows the chart in the README."""
    return f"![{description(results)}]({FILE})\n"


def svg(results: Mapping[str, Any]) -> str:
    elements: list[str] = []
    y = MARGIN + 12
    for section in sections(results):
        elements.append(_text(MARGIN, y, section.heading, "heading"))
        for column, (title, bars) in enumerate(section.panels.items()):
            elements += _panel(MARGIN + column * PANEL_WIDTH, y + LINE + 4, title, bars)
        y += (max(map(len, section.panels.values())) + 3) * LINE
    footnote = (
        f"2{TIMES} means that gale's figure is twice as high. For capacity, that is the median ratio of paired rounds."
        f" {summary.EXTRAPOLATED} is extrapolated from a core that was not full."
    )
    elements.append(_text(MARGIN, y - 10, footnote, "note"))
    height = y + 6
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}">',
        f"<desc>{escape(description(results))}</desc>",
        f"<style>\n{STYLE}</style>",
        f'<rect class="card" x="0.5" y="0.5" width="{WIDTH - 1}" height="{height - 1}" rx="6"/>',
        *elements,
        "</svg>",
    ]
    return "\n".join(lines) + "\n"


def _panel(x: int, y: int, title: str, bars: Sequence[Bar]) -> Iterator[str]:
    yield _text(x, y, title, "strong")
    if any(bar.ratio for bar in bars):
        yield _text(x + RATIO_END, y + LINE, "gale ÷", "note", anchor="end")
    longest = max(bar.value for bar in bars) or 1.0
    for number, bar in enumerate(bars, 1):
        baseline = y + number * LINE
        length = max(1, round(BAR_WIDTH * bar.value / longest))
        fill, style = ("gale", "strong") if bar.name == GALE else ("rival", "plain")
        yield _text(x, baseline, bar.name, style)
        yield f'<rect class="{fill}" x="{x + NAME_WIDTH}" y="{baseline - 12}" width="{length}" height="{BAR_HEIGHT}"/>'
        yield _text(x + NAME_WIDTH + length + 6, baseline, bar.figure, style)
        if bar.ratio:
            yield _text(x + RATIO_END, baseline, f"{bar.ratio}{TIMES}", "note", anchor="end")


def _text(x: int, y: int, text: str, style: str, anchor: str = "start") -> str:
    return f'<text class="{style}" x="{x}" y="{y}" text-anchor="{anchor}">{escape(text)}</text>'
