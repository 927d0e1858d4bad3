"""Gives every key and value to the replicas of each release, which must reject exactly those of later versions.

The values come from the declarations: each word of `one_of`, both truth values, and both limits of a number. A key with
another reader needs an entry in EXAMPLES. Releases before 0.4.0 are left out, because their log holds no configuration.
"""

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest

import gale
from gale.codec.commands import encode
from gale.core.changes.validation import require_known
from gale.core.config.check import Check
from gale.core.config.check_protocols import RECORD_TYPES
from gale.core.config.check_steps import Step
from gale.core.config.config_change import FILE, Change, change_of
from gale.core.config.keys import DeclaredKey, InvalidKeyError, Words, boolean, keys_of
from gale.core.config.listed_node import ListedNode
from gale.core.config.service import FloatingAddress, Member, Service
from gale.core.config.shared_config import HealthPolicy
from gale.core.state.cluster_state import ClusterState
from gale.core.state.commands import Configure
from gale.core.state.outcome import Applied
from gale.core.steps import at_once
from gale.core.versions import CONFIGURATION_SINCE, parse_version
from tests.support.released import COMMITS, unpack
from tests.unit.core.sample_clusters import after, announce, put
from tests.unit.strategies import LOAD_BALANCERS, proposed

Table = dict[str, Any]
WEB = {"name": "web", "port": 80}
SERVER, SERVER6, PUBLIC, PUBLIC6 = "10.1.0.1", "fd00::1", "203.0.113.10", "2001:db8::10"
DIALOGUE = [{"send": "a", "expect": "b"}]

PLACES: dict[type, Callable[[Table], Table]] = {
    HealthPolicy: lambda table: {"node_health": table},
    Service: lambda table: {"service": [WEB | table]},
    Member: lambda table: {"service": [WEB | {"nodes": [{"node": SERVER} | table]}]},
    Check: lambda table: {"service": [WEB | {"check": table}]},
    Step: lambda table: {"service": [WEB | {"check": {"steps": [table]}}]},
    ListedNode: lambda table: {"service": [WEB], "node": [table]},
    FloatingAddress: lambda table: {"floating_address": [{"public": [PUBLIC]} | table]},
}
"""These functions put a table of each kind into an lb.toml."""

COMPANIONS: dict[type, list[Table]] = {
    Service: [{"mode": "l2"}, {"mode": "l3"}, {"protocols": ["udp"]}, {"proxy_protocol": True}],
    Check: [
        *({"http": "/"}, {"tcp": True}, {"tls": True}, {"steps": DIALOGUE}),
        *({"protocol": "redis", "password": "a"}, {"protocol": "dns", "query": "example.com"}),
    ],
    Step: [{"expect": "a"}],
    ListedNode: [{"address": SERVER}],
}
"""Each value is tried alone, and with each of these other keys that it is valid with."""

EXAMPLES: dict[type, dict[str, list[Any]]] = {
    HealthPolicy: {"checks_timeout": ["1s"], "black_list_expiry": ["1h"]},
    Service: {
        "name": ["Web_1.a-b"],
        "addresses": [["own"], [PUBLIC, PUBLIC6]],
        "protocols": [["udp"], ["tcp", "udp"]],
        "slow_start": ["1s", "1h"],
        "ports": [[21, "10000-10100"]],
        "nodes": [[], ["one"], [f"{SERVER}:81"]],
        "check": [{"tcp": True}],
        "allow": [["10.0.0.0/8", "fd00::/8"]],
        "deny": [["10.0.0.0/8", "fd00::/8"]],
        "idle_timeout": ["1s", "24d"],
        "more_nodes": [["one"], [SERVER6], ["dns+db.example.com"]],
        "except_nodes": [["one"], [SERVER6]],
        "drained_nodes": [["one"], [SERVER6]],
        "server_names": [["example.com", "*.example.com"]],
        "client_max_rate": ["30/3s"],
        "exempt_clients": [["10.0.0.0/8"]],
    },
    Member: {"node": ["one", SERVER, SERVER6, "dns+db.example.com"], "check": [{"ping": True}]},
    Check: {
        **{kind: [True, 53] for kind in ("tcp", "tls", "udp")},
        **{name: ["a"] for name in ("user", "password")},
        **{name: ["100ms", "1h"] for name in ("timeout", "interval")},
        **{name: ["200-299,401"] for name in ("status", "drain_status")},
        "http": ["/", "https://me:secret@example.com:8443/up?a=b"],
        "command": [["/bin/true", "{address}"]],
        "steps": [DIALOGUE],
        "query": [f"example.com {record_type}" for record_type in RECORD_TYPES],
        "host": ["example.com", "[fd00::1]:80"],
        "method": ["HEAD"],
        "headers": [{"Accept": "text/plain"}],
        "body": ["up", [{"expect_regex": "up|ok"}]],
    },
    Step: {
        **{name: ["a"] for name in ("send", "expect", "error")},
        **{name: ["00 ff"] for name in ("send_hex", "expect_hex")},
        **{name: [r"(?i)^a+\d{2}$"] for name in ("expect_regex", "until")},
    },
    ListedNode: {
        "name": ["one"],
        "address": [SERVER, SERVER6],
        "services": [["web"]],
        "check": [{"ping": True}],
        "address6": [SERVER6],
        "hostname": ["db.example.com"],
    },
    FloatingAddress: {
        "public": [[PUBLIC, PUBLIC6], [PUBLIC, "203.0.113.11"]],
        "source": [["10.0.0.110", "fd00::110"], [PUBLIC]],
        "prefer": ["10.0.0.1"],
        "ranges": [["203.0.113.64/26", "2001:db8::20-2001:db8::ff"]],
    },
}

# This program runs with the source of a release. It prints what a replica makes of each entry of the log.
REPLICA = """
import json, sys
from gale.codec.commands import decode, encode
from gale.core.apply import apply
try:
    from gale.core.state.cluster_state import ClusterState
except ModuleNotFoundError:
    from gale.core.state import ClusterState

announcement, *entries = map(bytes.fromhex, json.load(sys.stdin))
state, _ = apply(ClusterState(), decode(announcement))
for entry in entries:
    _, outcome = apply(state, decode(entry))
    if encode(decode(entry)) != entry:
        print("it drops a key")
    else:
        print("" if type(outcome).__name__ == "Applied" else outcome)
"""


def values_of(kind: type, name: str, declaration: DeclaredKey) -> list[Any]:
    if isinstance(declaration.read, Words):
        return list(declaration.read.versions)
    if declaration.read is boolean:
        return [True, False]
    if name in EXAMPLES[kind]:
        return EXAMPLES[kind][name]
    try:
        declaration.read(None)
    except ValueError as error:
        if limits := re.fullmatch(r"must be a whole number from (-?\d+) to (\d+)", str(error)):
            return [int(limit) for limit in limits.groups()]
    pytest.fail(f"add values for the key {name} of {kind.__name__} to EXAMPLES")


def cluster_of(version: str) -> ClusterState:
    return after(ClusterState(), announce(LOAD_BALANCERS[0], version))


def valid_changes(kind: type, name: str, value: object) -> Iterator[tuple[str, Change]]:
    """Yield each lb.toml with this value that the present version accepts, as text and as a change."""
    for others in ({}, *COMPANIONS.get(kind, ())):
        tables = PLACES[kind](others | {name: value})
        try:
            change = change_of(tables, FILE, whole=True)
        except InvalidKeyError:
            continue
        _, outcome = put(cluster_of(gale.__version__), Configure(0, change, file="any"))
        if isinstance(outcome, Applied):
            yield json.dumps(tables), change


@cache
def all_changes() -> dict[str, Change]:
    changes = {}
    for kind in PLACES:
        for name, (_, declaration) in keys_of(kind).items():
            for value in values_of(kind, name, declaration):
                valid = dict(valid_changes(kind, name, value))
                assert valid, f"add keys to COMPANIONS with which a {kind.__name__} may have {name} = {value}"
                changes |= valid
    return changes


def refusal_of(change: Change, version: str) -> str:
    """Return why the change is not proposed while a load balancer runs this version, or an empty string."""
    try:
        at_once(require_known(cluster_of(version), change))
    except InvalidKeyError as error:
        return str(error)
    return ""


@pytest.mark.thorough("it runs the code of a release")
@pytest.mark.parametrize("version", [version for version in COMMITS if parse_version(version) >= CONFIGURATION_SINCE])
def test_a_release_rejects_exactly_what_declares_a_later_version(version: str, tmp_path: Path) -> None:
    unpack(tmp_path, version)
    changes = all_changes()
    entries = [proposed(announce(LOAD_BALANCERS[0], version), 1)]
    entries += (proposed(Configure(0, change, file="any"), 2) for change in changes.values())
    objections = subprocess.check_output(
        [sys.executable, "-c", REPLICA],
        input=json.dumps([encode(entry).hex() for entry in entries]),
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(tmp_path)},
        text=True,
    ).splitlines()
    mistakes = []
    for (text, change), objection in zip(changes.items(), objections, strict=True):
        refusal = refusal_of(change, version)
        if objection and not refusal:
            mistakes.append(f"{text} must declare a version after {version}: {objection}")
        elif refusal and not objection:
            mistakes.append(f"{text} works in {version}, but is refused: {refusal}")
    assert not mistakes, "\n".join(mistakes)


@pytest.mark.parametrize(
    ("kind", "table", "place", "what"),
    [
        (Service, {"balance": "round_robin"}, 'service web: balance = "round_robin"', "this value"),
        (Service, {"log": True, "on_recovery": "stay"}, 'service web: on_recovery = "stay"', "this value"),
        (Member, {"check": {"protocol": "smtp"}}, 'service web: nodes[0].check.protocol = "smtp"', "this key"),
        (Member, {"node": "dns+db"}, 'service web: nodes[0].node = "dns+db"', "host names"),
        (Check, {"steps": [{"send": "a password"}]}, "service web: check.steps", "this key"),
        (ListedNode, {"name": "db", "address": SERVER6}, 'node db: address = "fd00::1"', "nodes with only IPv6"),
        (
            FloatingAddress,
            {"source": [PUBLIC]},
            f'floating_address {PUBLIC}: source = ["{PUBLIC}"]',
            "a public address as the source",
        ),
    ],
)
def test_a_refusal_names_the_newest_key_or_value(kind: type, table: Table, place: str, what: str) -> None:
    runs = f"load balancer {LOAD_BALANCERS[0]} runs gale 0.4.0"
    refusal = refusal_of(change_of(PLACES[kind](table), FILE, whole=True), "0.4.0")
    assert refusal == f"{place}: {runs}, which does not know {what}: upgrade it first"
