"""Provides a cluster whose configuration has host names, and puts DNS answers into its log."""

from typing import Any

from gale.core.config.config_change import FILE, Change
from gale.core.config.shared_config import SharedConfig
from gale.core.state.cluster_state import Answer
from gale.core.state.commands import Announce, Resolve
from gale.core.state.outcome import Outcome
from tests.unit.service_log import Log, file_of
from tests.unit.states import A, B, C

HOST, THREE = "web.example.com", "10.1.0.3"
NODE = {"name": "pool", "hostname": HOST}


def cluster(*services: dict[str, Any], node: object = (), version: str = "0.5.0") -> Log:
    log = Log(file_of())
    for address in (A, B, C):
        log.put(Announce(0, address, "", version, SharedConfig(), False, address == A, (A, B, C)))
    assert not log.change(Change.to(FILE, file_of(*services, node=node)))
    return log


def resolve(log: Log, *addresses: str, name: str = HOST) -> Outcome:
    outcome = log.put(Resolve(0, {name: Answer(addresses)}))
    log.admit()
    return outcome
