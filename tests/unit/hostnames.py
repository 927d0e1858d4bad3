"""Provides a cluster whose configuration has host names, and puts DNS answers into its log."""

from typing import Any

import gale
from gale.core.config.config_change import FILE, Change
from gale.core.state.cluster_state import Answer
from gale.core.state.commands import Resolve
from gale.core.state.outcome import Outcome
from tests.unit.service_log import Log, file_of

HOST, THREE = "web.example.com", "10.1.0.3"
NODE = {"name": "pool", "hostname": HOST}


def cluster(*services: dict[str, Any], node: object = (), version: str = gale.__version__) -> Log:
    log = Log(file_of(), version=version)
    assert not log.change(Change.to(FILE, file_of(*services, node=node)))
    return log


def resolve(log: Log, *addresses: str, name: str = HOST) -> Outcome:
    outcome = log.put(Resolve(0, {name: Answer(addresses)}))
    log.admit()
    return outcome
