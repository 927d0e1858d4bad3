"""The state of a flow entry, which it keeps in one 64-bit word (bpf/flow.h).

From the highest bits to the lowest: version (16), flags (8), birth of the node (8), last-seen time in jiffies (32).
"""

import re
from functools import cache

from gale.linux.bpf.headers import BPF_DIRECTORY

_QUIET = re.compile(r"#define TIMEOUT_(?P<name>[A-Z]+) \((?P<seconds>\d+) \* JIFFIES_PER_S\)")
_FLAG = re.compile(r"#define (?P<name>[A-Z_]+) \(1ULL << \(WORD_FLAGS \+ (?P<bit>\d)\)\)")
_GENERATION_SHIFT, FLAGS_SHIFT, _VERSION_SHIFT = 32, 40, 48
WORD = 8  # bytes


@cache
def flags() -> dict[str, int]:
    """Name in lower case -> the bit, among the eight of a word's flags."""
    text = (BPF_DIRECTORY / "flow.h").read_text()
    return {match["name"].lower(): 1 << int(match["bit"]) for match in _FLAG.finditer(text)}


@cache
def quiet_s() -> dict[str, int]:
    """State in lower case -> seconds without a packet after which the flow has ended (bpf/flow_timeout.h)."""
    text = (BPF_DIRECTORY / "flow_timeout.h").read_text()
    return {match["name"].lower(): int(match["seconds"]) for match in _QUIET.finditer(text)}


def flags_of(word: int) -> int:
    return word >> FLAGS_SHIFT & 0xFF


def generation_of(word: int) -> int:
    return word >> _GENERATION_SHIFT & 0xFF


def same_version(before: int, after: int) -> bool:
    """Whether two words, read one after the other, are of the same flow: of one version, and neither is locked."""
    locked = flags()["locked"] << FLAGS_SHIFT
    return not (before ^ after) >> _VERSION_SHIFT and not (before | after) & locked


def emptied(word: int) -> int:
    """The word of an entry that is no longer in use. Its version is the next one, so that readers notice."""
    next_version = ((word >> _VERSION_SHIFT) + 1) & 0xFFFF
    return next_version << _VERSION_SHIFT
