"""Plays the real demo, and writes what its screen showed to docs/demo.svg. `make recording` runs this, as root.

The frames lie side by side, and a CSS animation steps through them, which also works in an <img>. rich lays out the
text. Its own SVG export is not used, because that repeats every style and fetches a font for each frame.
"""

import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from xml.sax.saxutils import escape

from rich.console import Console

from gale_lab.cluster import Lab
from gale_lab.demo.board import BAR, board
from gale_lab.demo.demo import OPTIONS, Pace, play
from gale_lab.demo.scene import Scene

FILE = Path(__file__).parents[1] / "docs/demo.svg"
FRAME_S = 0.5
COLUMNS, ROWS = 66, 18
CELL, LINE, MARGIN = 9, 20, 16  # These are pixels. A character of a monospace font is 0.6 of the font's size wide.
WIDTH, HEIGHT = COLUMNS * CELL + 2 * MARGIN, ROWS * LINE + 2 * MARGIN
STYLE = (
    "svg{font:15px ui-monospace,Menlo,Consolas,'DejaVu Sans Mono',monospace;fill:#e6edf3}text{white-space:pre}"
    ".bold{font-weight:700}.dim{fill:#9198a1}.green{fill:#56d364}.red{fill:#ff7b72}.yellow{fill:#e3b341}"
    ".blue{fill:#4493f8}@media (prefers-reduced-motion){#film{animation:none!important}}"
)
Frame = tuple[Scene, Sequence[str]]


class Recorder:
    """A Recorder is a screen that keeps the latest scene and the messages so far, at regular times."""

    def __init__(self) -> None:
        self.frames: list[Frame] = []
        self._story: list[str] = []

    def say(self, text: str) -> None:
        self._story.append(text)

    def show(self, scene: Scene) -> None:
        while not self.frames or scene.at_s >= self.frames[0][0].at_s + len(self.frames) * FRAME_S:
            self.frames.append((scene, tuple(self._story)))


def rows(frame: Frame) -> Iterator[str]:
    """Yield the SVG elements of each row of the screen."""
    for segments in Console(width=COLUMNS).render_lines(board(*frame), pad=False):
        x, elements = MARGIN, ""
        for text, style, _ in segments:
            place = f'x="{x}"' + (f' class="{style}"' if style else "")
            if BAR in text:
                elements += f'<rect {place} y="-12" width="{len(text) * CELL}" height="13"/>'
            elif text.strip():
                elements += f"<text {place}>{escape(text.rstrip())}</text>"
            x += len(text) * CELL
        yield elements


def svg(frames: Sequence[Frame]) -> str:
    """Return the animation. Where it cannot play, it shows the last frame in which a load balancer is without power."""
    still = max(number for number, (scene, _) in enumerate(frames) if any(lb.state == "no power" for lb in scene.lbs))
    known: dict[tuple[int, str], int] = {}
    film = ""
    for number, frame in enumerate(frames):
        used = [known.setdefault(row, len(known)) for row in enumerate(rows(frame)) if row[1]]
        uses = "".join(f'<use href="#r{row}"/>' for row in used)
        film += f'<g transform="translate({(number - still) * WIDTH})">{uses}</g>\n'
    definitions = "".join(
        f'<g id="r{number}" transform="translate(0 {MARGIN + 14 + row * LINE})">{elements}</g>\n'
        for (row, elements), number in known.items()
    )
    animation = (
        f"#film{{animation:play {len(frames) * FRAME_S:g}s steps({len(frames)}) infinite}}@keyframes play{{"
        f"from{{transform:translate({still * WIDTH}px)}}to{{transform:translate({(still - len(frames)) * WIDTH}px)}}}}"
    )
    size = f'width="{WIDTH}" height="{HEIGHT}"'
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} viewBox="0 0 {WIDTH} {HEIGHT}">\n'
        f'<style>{STYLE}{animation}</style>\n<rect {size} rx="8" fill="#0d1117"/>\n'
        f'<defs>\n{definitions}</defs>\n<svg {size}><g id="film">\n{film}</g></svg>\n</svg>\n'
    )


def main() -> None:
    lab, recorder = Lab("gale-recording"), Recorder()
    try:
        play(lab, OPTIONS, Pace(), recorder, lambda: None)
    finally:
        lab.down()
    FILE.write_text(svg(recorder.frames))
    sys.stdout.write(f"{FILE}: {len(recorder.frames) * FRAME_S:g} s, {FILE.stat().st_size // 1000} kB\n")


if __name__ == "__main__":
    main()
