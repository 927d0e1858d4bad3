"""Shows the progress of `gale-lab demo`, as a live view on a terminal and as plain lines elsewhere."""

import os
import time
from collections.abc import Sequence
from typing import Self

from rich.console import Console
from rich.live import Live

from gale_lab.demo.board import board, line
from gale_lab.demo.demo import Figure
from gale_lab.demo.scene import Scene

LINE_EVERY_S = 2.0


class PlainScreen:
    """PlainScreen prints each message as a line, and a summary of the scene every few seconds."""

    def __init__(self) -> None:
        self._begin_s = time.monotonic()
        self._shown_s = 0.0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        pass

    def say(self, text: str) -> None:
        print(f"{time.monotonic() - self._begin_s:6.1f} s  {text}", flush=True)

    def show(self, scene: Scene) -> None:
        if scene.at_s - self._shown_s >= LINE_EVERY_S:
            self._shown_s = scene.at_s
            self.say(f"  · {line(scene)}")


class LiveScreen:
    """LiveScreen redraws the terminal for each scene. At the end it prints all messages as plain lines."""

    def __init__(self, console: Console) -> None:
        self._begin_s = time.monotonic()
        self._story: list[tuple[float, str]] = []
        self._scene: Scene | None = None
        self._console = console
        self._live = Live(console=console, auto_refresh=False, transient=True)

    def __enter__(self) -> Self:
        self._live.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._live.stop()
        for at_s, message in self._story:
            self._console.print(f"{at_s:6.1f} s  {message}", markup=False, highlight=False)

    def say(self, text: str) -> None:
        self._story.append((time.monotonic() - self._begin_s, text))
        self._draw()

    def show(self, scene: Scene) -> None:
        self._scene = scene
        self._draw()

    def _draw(self) -> None:
        self._live.update(board(self._scene, [message for _, message in self._story]), refresh=True)


def open_screen() -> LiveScreen | PlainScreen:
    """Return the screen that suits standard output."""
    console = Console()
    live = console.is_terminal and not console.is_dumb_terminal and "NO_COLOR" not in os.environ
    return LiveScreen(console) if live else PlainScreen()


def print_report(figures: Sequence[Figure]) -> None:
    """Print the summary of a demo that has passed."""
    width = max(len(figure.what) for figure in figures)
    print("", *(f"{figure.what:<{width}}  {figure.value}" for figure in figures), sep="\n")
    print("\nThe demo has passed, and the lab is removed.")
