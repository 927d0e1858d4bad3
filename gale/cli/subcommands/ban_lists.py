"""Formats lists of client bans, and reads the files of `gale-ctl client ban --file`.

Such a file either has one network on each line, or is the output of `gale-ctl client list` as a table, JSON or YAML. In
the second case the bans keep their times, reasons and owners.
"""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from gale.config.limits import LimitError, limited_json, load_yaml_as_text
from gale.config.text import decode
from gale.core.admin.bans import parse_ban_network, time_ms, too_many, validate_ban_owner
from gale.errors import ConfigError
from gale.runtime.files import read_bounded

FILE_MIB = 48  # This is enough for a full list as JSON.
LINES_MAX = 1_000_000  # A full list as JSON has eight lines for each ban.
ALIGNED_MAX = 1_000  # A list with more rows is printed with tabs between its columns, and without a heading.
COLUMNS = ("network", "since", "until", "who", "why", "owner")
FOR_EVER, NOTHING = "unban", "-"
NO_BANS = "no client is banned"

_NETWORK_MAX = 1_000  # Longer text is no network, and parsing all of it would take much memory.
_ROW = re.compile(r"\S+\s+\d{4}-\d\d-\d\d")
_HEADING = re.compile(rf"network\s+since\s+until\b.*|{NO_BANS}|\S+ is not banned")
_INCOMPLETE = re.compile(r"\d+ of (\d+) bans: .*")
_YAML = re.compile(r"(---\n)?(total|bans):")

Listed = Mapping[str, Any]
"""This is a ban as the API lists it, with a value for each of COLUMNS."""


def until_text(ban: Listed) -> str:
    return str(ban["until"] or FOR_EVER)


def list_text(bans: Sequence[Listed]) -> str:
    """Lay out bans in columns. No line is wrapped or cut off, so that the text can be read again."""
    rows = [[until_text(ban) if name == "until" else ban[name] for name in COLUMNS] for ban in bans]
    if len(rows) > ALIGNED_MAX:
        return "".join("\t".join(row) + "\n" for row in rows)
    rows = [list(COLUMNS), *([" ".join(cell.split()) or NOTHING for cell in row] for row in rows)]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "".join("  ".join(map(str.ljust, row, widths)).rstrip() + "\n" for row in rows)


@dataclass
class BanFile:
    """A BanFile holds the bans that a file asks for."""

    networks: list[str] = field(default_factory=list)  # These networks were alone on their line.
    listed: list[Listed] = field(default_factory=list)  # These bans come from the output of `client list`.
    is_list: bool = False
    total: int = 0  # This is the number of bans that the cluster had, if the list says so.


def read_bans(file: Path) -> BanFile:
    """Read and validate a file. Raises ConfigError, which names the line."""
    bans = BanFile()
    where = ""
    try:
        data = read_bounded(file, FILE_MIB)
        if max(data.count(b"\n"), data.count(b"\r")) > LINES_MAX:
            raise ValueError(f"it has more than {LINES_MAX} lines: split it")
        text = decode(data, b"#;").lstrip(" ")
        is_document = text.lstrip().startswith("{") or _YAML.match(text)
        entries, different = [], set[str]()
        for position, entry in _document(text, bans) if is_document else _lines(text, bans):
            different.add(entry if isinstance(entry, str) else position)
            if not too_many(len(different)):  # The rest is only counted.
                entries.append((position, entry))
        if reason := too_many(len(different)):
            raise ValueError(reason)
        for position, entry in entries:
            where = f", {position}"
            if isinstance(entry, str):
                bans.networks.append(parse_ban_network(entry[:_NETWORK_MAX]))
            else:
                bans.listed.append(_validated(entry))
    except (OSError, ValueError) as error:
        raise ConfigError(f"{file}{where}: {getattr(error, 'strerror', error)}") from None
    return bans


def _lines(text: str, result: BanFile) -> Iterator[tuple[str, str | Listed]]:
    """Yield the position and the network or ban of each line. Record in `result` whether the text is a ban list."""
    for number, line in enumerate((line.strip() for line in text.split("\n")), 1):
        if line.startswith(("#", ";")):
            continue
        if incomplete := _INCOMPLETE.fullmatch(line):
            result.total = int(incomplete[1][:9])
        elif _HEADING.fullmatch(line):
            result.is_list = True
        elif _ROW.match(line):
            cells = line.split("\t", len(COLUMNS)) if "\t" in line else re.split(" {2,}", line, maxsplit=len(COLUMNS))
            yield (
                f"line {number}",
                dict(zip(COLUMNS, ("" if cell == NOTHING else cell for cell in cells), strict=False)),
            )
        elif network := re.split("[#;]", line, maxsplit=1)[0].strip():
            yield f"line {number}", network


def _document(text: str, result: BanFile) -> Iterator[tuple[str, str | Listed]]:
    """Yield the position and content of each ban in a JSON or YAML list, and record the list's total in `result`."""
    try:
        document = load_yaml_as_text(text) if _YAML.match(text) else json.loads(limited_json(text))
        bans, result.total, result.is_list = document["bans"], int(document.get("total", 0)), True
        for number, ban in enumerate(bans, 1):
            yield f"ban {number}", {name: ban[name] for name in COLUMNS if ban.get(name) is not None}
    except LimitError:
        raise
    except (ValueError, LookupError, TypeError, AttributeError, OverflowError):
        raise ValueError("the file is not the complete JSON or YAML output of `gale-ctl client list`") from None


def _validated(ban: Listed) -> Listed:
    """Validate a ban from a list, and return it with every column present. Raises ValueError."""
    if not all(isinstance(value, str) for value in ban.values()):
        raise ValueError("every value of a ban must be a string")
    cells = {name: ban.get(name, "") for name in COLUMNS}
    until = None if cells["until"] in (FOR_EVER, "null", "") else cells["until"]
    for time in (cells["since"], until):
        if time is not None:
            time_ms(time)
    return {
        **cells,
        "network": parse_ban_network(cells["network"][:_NETWORK_MAX]),
        "until": until,
        "owner": validate_ban_owner(cells["owner"]),
    }
