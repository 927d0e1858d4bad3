"""Rewords what load balancers send for people, with host names and with this installation's paths to the manual."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import click

from gale.core.status.names import with_names
from gale.installed.manual import with_manual_paths


@dataclass(frozen=True, slots=True)
class Wording:
    """A Wording has the name of each load balancer, by its Raft address. `Session.wording` returns one."""

    names: Mapping[str, str]

    @classmethod
    def of(cls, status: Mapping[str, Any]) -> "Wording":
        """Take the names from the result of `fetch_overview`."""
        return cls({lb["address"]: lb["name"] for lb in status["load_balancers"]})

    def __call__(self, text: str) -> str:
        """Reword a Raft address, or one of gale's own sentences. Never pass a text that a user has written."""
        return with_manual_paths(with_names(text, self.names))

    def parts(self, parts: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
        """Copy each load balancer's part of a response for a table, with the name in the place of its "address"."""
        return [{**part, "address": self.names.get(part["address"], part["address"])} for part in parts]


class CitingCommand(click.Command):
    """A CitingCommand is a command whose help cites the manual."""

    def get_help(self, ctx: click.Context) -> str:
        return with_manual_paths(super().get_help(ctx))
