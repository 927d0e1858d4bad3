"""Builds gale's health checks from the settings of other load balancers' checks."""

import re
import string
from collections.abc import Mapping
from typing import NamedTuple
from urllib.parse import quote

from gale.core.config.check import KINDS, Check
from gale.core.config.check_steps import Step
from gale.core.config.keys import InvalidKeyError, from_table
from gale.importers.model import Effect, Ledger

WEAKER_CHECK = (
    "gale's check cannot do this, so a server that fails only this test still gets traffic: write a check by command"
)
MAY_FIND_PRIMARY = (
    "gale cannot run this test, which may be what finds the one server that takes writes: replace it by a check that"
    " gale has, and import again"
)
TIME_MIN_MS = 100
TIMEOUT_MAX_MS = 60_000
IN_A_ROW_MAX = 1_000


class Timing(NamedTuple):
    """Timing says when a check runs, and how many results in a row change a server's health. 0 means gale's default."""

    timeout_ms: int = 0
    interval_ms: int = 0
    rise: int = 0
    fall: int = 0


def make_check(ledger: Ledger, line: int, keys: Mapping[str, object], timing: Timing) -> Check:
    """Build a check from `keys`, which are those of lb.toml.

    Empty keys are ignored. A key that gale would refuse is left out, and gets a note.
    """
    table = {name: value for name, value in keys.items() if value}
    if "http" in table:
        table["http"] = "/" + quote(str(table["http"]), safe=string.punctuation, errors="replace").removeprefix("/")
    # The kernel answers TCP and ping at once, so their timeout only matters where a long interval would replace it.
    if not timing.interval_ms and table.keys() <= {"tcp", "ping"}:
        timing = timing._replace(timeout_ms=0)
    times = _timing_keys(ledger, line, timing)
    table |= times
    while table.keys() & KINDS:
        try:
            return from_table(Check, table)
        except InvalidKeyError as error:
            name = re.split(r"[.\[]", error.key)[0]
            ledger.note(line, f"{name} of the check", f"left out: {error.rule}", Effect.DIFFERS)
            if table.pop(name, None) is None:
                break
    return from_table(Check, {"tcp": True, **times})


def make_step(keys: Mapping[str, object]) -> Step | None:
    """Build a step from its keys, or return None if gale would refuse them."""
    try:
        return from_table(Step, dict(keys))
    except InvalidKeyError:
        return None


def from_pcre(pattern: str) -> str:
    """Adapt a regular expression of PCRE, where `$` also matches before a final newline."""
    return re.sub(r"\\.|\[[^\]]*\]|\$", lambda part: r"\n?$" if part[0] == "$" else part[0], pattern)


def _timing_keys(ledger: Ledger, line: int, timing: Timing) -> dict[str, object]:
    """Return the timing as keys of lb.toml. A value beyond gale's limits is clamped, and gets a note."""
    interval_ms = timing.interval_ms and max(TIME_MIN_MS, timing.interval_ms)
    timeout_ms = timing.timeout_ms and max(TIME_MIN_MS, min(timing.timeout_ms, TIMEOUT_MAX_MS))
    rise = min(timing.rise, IN_A_ROW_MAX)
    fall = min(timing.fall, IN_A_ROW_MAX)
    if interval_ms != timing.interval_ms:
        ledger.note(line, "interval of the check", f"gale checks every {TIME_MIN_MS} ms at most", Effect.DIFFERS)
    if (rise, fall) != (timing.rise, timing.fall):
        advice = f"gale counts {IN_A_ROW_MAX} results in a row at most, and then the server gets or loses its clients"
        ledger.note(line, "rise and fall", advice, Effect.DIFFERS)
    keys = {
        "timeout": timeout_ms not in (0, interval_ms) and f"{timeout_ms}ms",  # The interval is its default.
        "interval": interval_ms and f"{interval_ms}ms",
        "rise": rise,
        "fall": fall,
    }
    return {name: value for name, value in keys.items() if value}
