"""Makes gale's checks from what other configurations say."""

import string
from collections.abc import Mapping
from urllib.parse import quote

from gale.core.services.check import KINDS, TCP, Check
from gale.core.services.keys import InvalidKeyError, from_table
from gale.importers.model import Effect, Ledger

WEAKER = "gale's check does not do this, so a server that only this keeps out gets clients: write a check by command"
TIMEOUT_LEAST_MS, TIMEOUT_MAX_MS = 100, 60_000


def make_check(ledger: Ledger, line: int, keys: Mapping[str, object], timeout_ms: int = 0) -> Check:
    """`keys`: as in lb.toml; empty ones are left out. A key that gale would refuse is named, and left out too."""
    table = {name: value for name, value in keys.items() if value}
    if "http" in table:
        table["http"] = "/" + quote(str(table["http"]), safe=string.punctuation, errors="replace").removeprefix("/")
    if timeout_ms and not table.keys() & {"tcp", "ping"}:  # the kernel answers those at once
        table["timeout"] = f"{max(TIMEOUT_LEAST_MS, min(timeout_ms, TIMEOUT_MAX_MS))}ms"
    while table.keys() & KINDS:
        try:
            return from_table(Check, table)
        except InvalidKeyError as error:
            name = error.key.partition(".")[0]
            ledger.note(line, f"{name} of the check", f"left out: {error.rule}", Effect.DIFFERS)
            if table.pop(name, None) is None:
                break
    return TCP
