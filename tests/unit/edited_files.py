"""Provides a cluster in memory whose load balancers edit and reload their own lb.toml."""

from collections.abc import Callable
from pathlib import Path

import gale
from gale.config.lb import parse_lb
from gale.config.writing import to_toml
from gale.core.changes.file_edits import FileEdit, FileVersion, merge_file
from gale.core.changes.owners import effects, preview_change
from gale.core.changes.validation import Reserved
from gale.core.config.config_change import FILE, Change
from gale.core.state.commands import Configure
from gale.core.state.outcome import Rejected
from gale.core.steps import at_once
from tests.unit.service_log import Log
from tests.unit.states import A, B, C

FIRST = """
[public_interface]
net_interface_public = "eth0"
clients_port = false
[node_health]
checks_timeout = "5s"
[[node]]
address = "10.1.0.1"
weight = 1
[[service]]
name = "web"
port = 80
"""
SHOP = '[[service]]\nname = "shop"\nport = 81\n'
FLOATING = '[[floating_address]]\npublic = ["203.0.113.10"]\nsource = ["10.0.0.50"]\n'
Edit = Callable[[str], str]


def adding(text: str) -> Edit:
    return lambda file: file + text


def changing(old: str, new: str) -> Edit:
    def edit(file: str) -> str:
        assert old in file
        return file.replace(old, new, 1)

    return edit


def read(text: str) -> FileVersion:
    return parse_lb(Path("lb.toml"), text).version


class Cluster(Log):
    """A Cluster has three load balancers that started with the same file, and tracks each one's present file."""

    def __init__(self, version: str = gale.__version__) -> None:
        super().__init__(read(FIRST).shared, version=version)
        self.texts = dict.fromkeys((A, B, C), FIRST)
        self.kept = {address: [read(FIRST)] for address in self.texts}

    def plan(self, me: str, text: str) -> FileEdit:
        return at_once(merge_file(self.state, me, read(text), self.kept[me], read(text)))

    def reload(self, me: str, edit: Edit) -> tuple[str, ...]:
        """Edit a load balancer's file and reload it. Returns the lines that describe the change."""
        text = edit(self.texts[me])
        change = self.plan(me, text).change
        lines = effects(self.state, at_once(preview_change(self.state, change or Change(FILE), Reserved())))
        command = Configure(0, change or Change(FILE), file=read(text).shared.digest, edited=bool(change))
        assert not isinstance(self.put(command, me), Rejected)
        self.texts[me] = text
        self.kept[me].insert(0, read(text))
        return lines

    def exported(self) -> str:
        own = {"public_interface": {"net_interface_public": "eth0", "clients_port": False}}
        return to_toml(own | self.state.shared.tables(), f"Revision {self.state.revision}.")

    def has(self, *edits: Edit) -> bool:
        """Return whether the cluster's configuration equals the first file with all these edits."""
        text = FIRST
        for edit in edits:
            text = edit(text)
        return self.state.file.digest == read(text).shared.digest
