"""Renders gale-ctl's output as a terminal of a given width gets it."""

import os
import re
from unittest.mock import patch

from gale.cli.terminal import render_text


def on_terminal(shown, columns: int = 80) -> str:
    with patch.dict(os.environ, FORCE_COLOR="1", COLUMNS=str(columns), LINES="24", TERM="xterm"):
        return re.sub(r"\x1b\[[0-9;]*m", "", render_text(shown, again=False))
