"""What the tests of gale-ctl import share."""

import dataclasses
from collections.abc import Mapping
from ipaddress import IPv4Network
from pathlib import Path

from gale.config.lb import LbConfig, parse_lb
from gale.core.config.check import Check
from gale.importers import ImportContext, InputFile, read
from gale.importers.lb_toml import lb_toml
from gale.importers.machine import Machine
from gale.importers.model import Effect, Imported
from gale.importers.plan import ImportPlan, plan

NAMES = {"db-1.example.com": "10.0.0.1", "db-2.example.com": "10.0.0.2"}
ELSEWHERE = Machine(NAMES.get)
TWO_CARDS = Machine(
    NAMES.get,
    {"outer": ["10.8.0.2", "10.8.0.3"], "inner": ["10.9.0.2"]},
    [(IPv4Network("0.0.0.0/0"), "outer"), (IPv4Network("10.9.0.0/24"), "inner")],
)


def imported(
    kind: str, text: str, environment: Mapping[str, str] | None = None, file: str = "f", **files: str
) -> Imported:
    """`files`: what keepalived may include, by the pattern that names it with _ for other characters."""

    def included(file: str, pattern: str) -> list[tuple[str, str]]:
        name = pattern.replace("/", "_").replace(".", "_").replace("*", "all")
        return [(pattern, files[name])] if name in files else []

    return read([InputFile(file, text, kind)], ImportContext(environment or {}, "main", included))[0]


def planned(kind: str, text: str, environment: Mapping[str, str] | None = None, **files: str) -> ImportPlan:
    """Import a file as with --hide-clients, so that services with NAT are converted too."""
    return plan([imported(kind, text, environment, **files)], ELSEWHERE, hides_clients=True)


def loaded(result: ImportPlan, more: str = "") -> LbConfig:
    """Return the imported file as gale-lb reads it, with this text appended."""
    return parse_lb(Path("lb.toml"), lb_toml(result) + more)


def lost(result: ImportPlan) -> dict[int, str]:
    """Line -> why it is not taken over."""
    return {line: note.advice for note in result.notes if note.effect is Effect.LOST for line in note.lines}


def different(result: ImportPlan) -> set[int]:
    return {line for note in result.notes if note.effect is Effect.DIFFERS for line in note.lines}


def members(result: ImportPlan) -> list[list[str]]:
    """Of each service, without checks."""
    return [[str(dataclasses.replace(each, check=None)) for each in service.nodes] for service in result.services]


def checks(result: ImportPlan) -> list[Check | None]:
    """Of each member."""
    return [each.check or service.check for service in result.services for each in service.nodes]


def named(result: ImportPlan) -> set[int]:
    return {line for note in result.notes for line in note.lines}


def silent(kind: str, text: str, usual: tuple[str, ...]) -> list[str]:
    """The lines that are neither named nor change the result when they are missing. `usual`: beginnings of lines that
    say what is so without them."""
    lines = text.split("\n")
    whole = planned(kind, text)
    return [
        line
        for number, line in enumerate(lines, 1)
        if line.strip() not in ("", "}")
        and number not in named(whole)
        and not line.strip().startswith(usual)
        and _without_places(planned(kind, "\n".join([*lines[: number - 1], "", *lines[number:]])))
        == _without_places(whole)
    ]


def _without_places(result: ImportPlan) -> object:
    return dataclasses.replace(result, notes=())
