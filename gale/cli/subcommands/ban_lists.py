"""Prints lists of bans, and reads the files of `gale-ctl client ban --file`.

Such a file has a network on each line, or it is the output of `gale-ctl client list` in any format. The bans of a list
keep their times, reasons and owners.
"""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from gale.config.text import decode
from gale.core.access.bans import parse_ban_network, time_ms, too_many, validate_ban_owner
from gale.errors import ConfigError
from gale.files import read_bounded

FILE_MIB = 48  # enough for a full list as JSON
ALIGNED_MAX = 1_000  # rows; a longer list has tabs between its columns and no heading
COLUMNS = ("network", "since", "until", "who", "why", "owner")
FOR_EVER, NOTHING = "unban", "-"
NO_BANS = "no client is banned"

_ROW = re.compile(r"\S+\s+\d{4}-\d\d-\d\d")
_HEADING = re.compile(rf"network\s+since\s+until\b.*|{NO_BANS}|\S+ is not banned")
_INCOMPLETE = re.compile(r"\d+ of (\d+) bans: .*")
_YAML = re.compile(r"(---\n)?(total|bans):")

Listed = Mapping[str, Any]
"""A ban as the API lists it: a value for each of COLUMNS."""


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
    """What a file asks for."""

    networks: list[str] = field(default_factory=list)  # those that stand alone on a line
    listed: list[Listed] = field(default_factory=list)
    is_list: bool = False
    total: int = 0  # the number of bans that the cluster had, if the list says so


def read_bans(file: Path) -> BanFile:
    """Read and validate a file. Raises ConfigError, which names the line."""
    found, where = BanFile(), ""
    try:
        text = decode(read_bounded(file, FILE_MIB), b"#;").lstrip(" ")
        is_document = text.lstrip().startswith("{") or _YAML.match(text)
        entries = list(_document(text, found) if is_document else _lines(text, found))
        if reason := too_many(len({entry if isinstance(entry, str) else place for place, entry in entries})):
            raise ValueError(reason)
        for place, entry in entries:
            where = f", {place}"
            if isinstance(entry, str):
                found.networks.append(parse_ban_network(entry))
            else:
                found.listed.append(_validated(entry))
    except (OSError, ValueError) as error:
        raise ConfigError(f"{file}{where}: {getattr(error, 'strerror', error)}") from None
    return found


def _lines(text: str, found: BanFile) -> Iterator[tuple[str, str | Listed]]:
    """Yield the network or the listed ban of each line."""
    for number, line in enumerate((line.strip() for line in text.split("\n")), 1):
        if line.startswith(("#", ";")):
            continue
        if incomplete := _INCOMPLETE.fullmatch(line):
            found.total = int(incomplete[1][:9])
        elif _HEADING.fullmatch(line):
            found.is_list = True
        elif _ROW.match(line):
            cells = line.split("\t") if "\t" in line else re.split(" {2,}", line)
            yield (
                f"line {number}",
                dict(zip(COLUMNS, ("" if cell == NOTHING else cell for cell in cells), strict=False)),
            )
        elif network := re.split("[#;]", line, maxsplit=1)[0].strip():
            yield f"line {number}", network


def _document(text: str, found: BanFile) -> Iterator[tuple[str, str | Listed]]:
    """Yield the bans of a list in JSON or YAML."""
    import yaml  # slow to import, and other commands do not need it

    try:
        if _YAML.match(text):
            document = yaml.load(text, getattr(yaml, "CBaseLoader", yaml.BaseLoader))  # every value stays text
        else:
            document = json.loads(text)
        bans, found.total, found.is_list = document["bans"], int(document.get("total", 0)), True
        for number, ban in enumerate(bans, 1):
            yield f"ban {number}", {name: ban[name] for name in COLUMNS if ban.get(name) is not None}
    except (yaml.YAMLError, ValueError, LookupError, TypeError, AttributeError, RecursionError, OverflowError):
        raise ValueError("it is not complete JSON or YAML as `gale-ctl client list` prints it") from None


def _validated(ban: Listed) -> Listed:
    """Return the ban with every column. Raises ValueError."""
    if not all(isinstance(value, str) for value in ban.values()):
        raise ValueError("every value of a ban must be a text")
    cells = {name: ban.get(name, "") for name in COLUMNS}
    until = None if cells["until"] in (FOR_EVER, "null", "") else cells["until"]
    for time in (cells["since"], until):
        if time is not None:
            time_ms(time)
    return {
        **cells,
        "network": parse_ban_network(cells["network"]),
        "until": until,
        "owner": validate_ban_owner(cells["owner"]),
    }
