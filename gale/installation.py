"""Finds out whether gale runs in its image, and under which container engine."""

import os
import sys
from functools import cache
from pathlib import Path

from gale.core.machine.installation import ENGINES, Installation

_IMAGE_MARK = Path(sys.prefix, "container-image")
"""The Containerfile creates this file. Other containers, such as those that boot systemd, count as machines."""


@cache
def installation() -> Installation:
    if not _IMAGE_MARK.exists():
        return Installation()
    engine = os.environ.get("container", "")  # noqa: SIM112
    return Installation(engine if engine in ENGINES else "docker")
