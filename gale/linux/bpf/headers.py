"""Reads the packet path's verdicts, with their actions and meanings, from the C sources in bpf/."""

import re
from dataclasses import dataclass
from enum import Enum
from functools import cache
from pathlib import Path

import gale

BPF_DIRECTORY = Path(gale.__file__).parent / "bpf"
"""This folder has the C sources. It is a symbolic link in a checkout, and a real folder in an installed wheel."""

VERDICT_SLOTS = 96  # This repeats bpf/verdict.h.

_VERDICT = re.compile(r'VERDICT\((?P<name>[A-Z0-9_]+), (?P<action>[A-Z]+), "(?P<meaning>[^"]+)"\)')


class Action(Enum):
    """An Action says whether a packet is forwarded, passed to the kernel, dropped, answered, or kept by gale."""

    REDIRECT = "redirect"
    PASS = "pass"
    DROP = "drop"
    REPLY = "reply"
    KEEP = "keep"


@dataclass(frozen=True, slots=True)
class Verdict:
    """A Verdict is one entry of bpf/verdict.h or decap.c. Its name is in lower case, as the counters show it."""

    name: str
    action: Action
    meaning: str


@cache
def verdicts(source: str = "verdict.h") -> tuple[Verdict, ...]:
    """Return the verdicts that this file of bpf/ lists, in the order of their indexes in the map of counters."""
    text = (BPF_DIRECTORY / source).read_text()
    return tuple(
        Verdict(match["name"].lower(), Action[match["action"]], match["meaning"]) for match in _VERDICT.finditer(text)
    )
