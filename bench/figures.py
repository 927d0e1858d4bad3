"""Prints the figures of a benchmark as they are measured, and stores them."""

import json
from collections.abc import Iterable, Mapping
from pathlib import Path

import click

from gale.errors import GaleError


def report(
    parts: Iterable[Mapping[str, float | Mapping[str, float]]],
    file: Path | None,
    rounds: int = 1,
    versions: Mapping[str, str] | None = None,
) -> None:
    """Print all rows, and write them to `file` if one is given.

    Each part maps the labels of some rows to either one figure or one figure per column. Counts must be ints and
    measurements floats, because the tables round only the latter. `versions` names other programs that took part.
    """
    results = {}
    try:
        for part in parts:
            for label, row in part.items():
                cells = row if isinstance(row, Mapping) else {"measured": row}
                results[label] = {name: round(value, 2) for name, value in cells.items()}
                click.echo(f"{label}: " + ", ".join(f"{name} {value}" for name, value in results[label].items()))
    except GaleError as error:
        raise click.ClickException(str(error)) from error
    if file:
        stored = {"about": {"versions": versions or {}}, "results": results, "rounds": rounds}
        file.write_text(json.dumps(stored, indent=1) + "\n")
