"""Draws a Scene of the demo for a terminal."""

from collections.abc import Sequence

from rich.columns import Columns
from rich.console import Group, RenderableType
from rich.panel import Panel
from rich.table import Column, Table
from rich.text import Text

from gale.core.status.terms import shown_state
from gale_lab.demo.scene import Scene

PHASE_STYLES = {"routing": "green", "joining": "yellow", "draining": "yellow", "failed": "red", "banned": "red"}
STORY_LINES = 8


def board(scene: Scene | None, story: Sequence[str], elapsed_s: float) -> RenderableType:
    """Return the demo's panel: tables of the load balancers and nodes, the totals, and the latest messages."""
    messages = Text("\n".join(story[-STORY_LINES:]))
    if scene is None:
        return Panel(messages, title=f"gale · {elapsed_s:.0f} s", title_align="left")
    failed = Text(f"{scene.failed} failed", style="red" if scene.failed else "green")
    totals = Text.assemble(f"{scene.rate:.0f} requests per second · {scene.answered} answered · ", failed)
    tables = Columns([_lbs(scene), _nodes(scene)], padding=(0, 2))  # On a narrow terminal, the tables are stacked.
    return Panel(Group(tables, totals, Text(), messages), title=f"gale · {elapsed_s:.0f} s", title_align="left")


def line(scene: Scene) -> str:
    """Return the scene as one line, for output that is not a terminal."""
    nodes = ", ".join(
        f"{node.name} {'/'.join(map(shown_state, node.phases))} {node.rate:.0f}/s" for node in scene.nodes
    )
    return f"{scene.rate:.0f} requests/s, {scene.failed} failed so far; {scene.leadership}; {nodes}"


def _table(*headings: str) -> Table:
    return Table(*(Column(heading, no_wrap=True) for heading in headings), box=None)


def _lbs(scene: Scene) -> Table:
    table = _table("load balancer", "for clients", "role", "requests/s", "failed")
    for row in scene.lbs:
        role = Text(row.role or "no answer", style={"leader": "bold green", None: "red"}.get(row.role, ""))
        table.add_row(row.name, row.endpoint, role, f"{row.rate:.0f}", str(row.failed))
    return table


def _nodes(scene: Scene) -> Table:
    table = _table("node", "state", "requests/s", "")
    for row in scene.nodes:
        phase = Text("/".join(map(shown_state, row.phases)), style=PHASE_STYLES.get(row.phases[0], ""))
        share = row.rate / scene.rate if scene.rate else 0
        table.add_row(row.name, phase, f"{row.rate:.0f}", Text("█" * round(16 * share), style="blue"))
    return table
