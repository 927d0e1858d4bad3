"""Draws a Scene of the demo for a terminal."""

from collections.abc import Sequence

from rich.console import Group
from rich.text import Text

from gale_lab.demo.scene import Row, Scene

STYLES = {"active": "bold green", "healthy": "green", "standby": "", "failed": "bold red", "no power": "bold red"}
STORY_LINES = 3
BAR = "█"
BAR_WIDTH = 28


def board(scene: Scene | None, story: Sequence[str]) -> Group:
    """Return the demo's screen. It follows a request from the clients to the servers, and ends with the latest news."""
    messages = [Text(message) for message in story[-STORY_LINES:]]
    if scene is None:
        return Group(*messages)
    requests = f"{scene.rate:3.0f} requests a second: {scene.answered} answered, "
    kept = Text.assemble(f"{scene.kept} open connections: ", _losses(scene.broken, "broken"))
    return Group(
        Text(scene.act.title, style="bold yellow"),
        Text(),
        Text.assemble((f"{'clients':<15}", "dim"), requests, _losses(scene.failed, "failed")),
        Text.assemble(" " * 15, kept if scene.kept else ""),
        *_table("load balancer", "role", scene.lbs, scene.rate),
        *_table("server", "state", scene.nodes, scene.rate),
        Text(),
        *messages,
    )


def line(scene: Scene) -> str:
    """Return the scene as one line, for output that is not a terminal."""
    lbs = ", ".join(f"{lb.name} {lb.state}" for lb in scene.lbs)
    nodes = ", ".join(f"{node.name} {node.state} {node.rate:.0f}/s" for node in scene.nodes)
    return f"{scene.rate:.0f} requests/s, {scene.failed} failed so far; {lbs}; {nodes}"


def _losses(count: int, word: str) -> Text:
    return Text(f"{count} {word}", style="bold red" if count else "bold green")


def _table(kind: str, heading: str, rows: Sequence[Row], rate: float) -> list[Text]:
    """Return lines whose columns have fixed widths, so that nothing jumps when a state changes."""
    lines = [Text(), Text(f"{kind:<15}{heading:<15}requests a second", style="dim")]
    for row in rows:
        bar = BAR * round(BAR_WIDTH * row.rate / (rate or 1))
        state = f"{row.state:<15}", STYLES.get(row.state, "yellow")
        lines.append(Text.assemble(f"{row.name:<15}", state, f"{row.rate:3.0f} ", (bar, "blue")))
    return lines
