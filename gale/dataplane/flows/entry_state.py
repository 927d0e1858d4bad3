"""Interprets the 64-bit state word of a flow entry (bpf/flows/flow.h), and the field with two meanings.

From the highest bits to the lowest, the word holds the flag SPLICED, a version (13 bits), flags (10), the generation of
the node (8), and the time of the last packet in jiffies (32). Flags and timeouts are read from the C headers, so that
they have only one definition.
"""

import re
import socket
from functools import cache
from typing import Any

from gale.linux.bpf.headers import BPF_DIRECTORY

_TIMEOUT = re.compile(r"#define TIMEOUT_(?P<name>[A-Z]+) TICKS\((?P<seconds>\d+)\)")
_FLAG = re.compile(r"#define (?P<name>[A-Z_]+) \(1ULL << \(WORD_FLAGS \+ (?P<bit>\d)\)\)")
_GENERATION_SHIFT, FLAGS_SHIFT, VERSION_SHIFT = 32, 40, 50
WORD = 8  # bytes
SPLICED = 1 << 63
"""This flag says that the flow may have an entry in `splices`. Releases before 0.5.0 used the bit for the version."""


@cache
def flags() -> dict[str, int]:
    """Return the bit of each flag within the ten flag bits, by its name in lower case."""
    text = (BPF_DIRECTORY / "flows/flow.h").read_text()
    return {match["name"].lower(): 1 << int(match["bit"]) for match in _FLAG.finditer(text)}


@cache
def idle_timeouts_s() -> dict[str, int]:
    """Return the seconds without a packet after which a flow has ended, by state in lower case (flow_timeout.h)."""
    text = (BPF_DIRECTORY / "flows/flow_timeout.h").read_text()
    return {match["name"].lower(): int(match["seconds"]) for match in _TIMEOUT.finditer(text)}


def flags_of(word: int) -> int:
    return word >> FLAGS_SHIFT & 0x3FF


def generation_of(word: int) -> int:
    return word >> _GENERATION_SHIFT & 0xFF


def same_version(before: int, after: int) -> bool:
    """Tell whether two words, read one after the other, belong to the same flow.

    They do if they have the same version and neither is locked.
    """
    locked = flags()["locked"] << FLAGS_SHIFT
    return not (before ^ after) >> VERSION_SHIFT and not (before | after) & locked


def emptied(word: int) -> int:
    """Return the word for an entry that is no longer in use. It has the next version, so that readers notice."""
    next_version = ((word >> VERSION_SHIFT) + 1) & 0x1FFF
    return next_version << VERSION_SHIFT


def handshake_ack(path: Any) -> int:
    """Return HANDSHAKE_ACK() of a TCP flow's return path (bpf/abi.h), in host byte order."""
    return socket.ntohl(path.isn)


udp_lifetime_s = handshake_ack  # UDP flows keep their lifetime in the same field.
