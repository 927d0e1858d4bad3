"""Builds the states of a new cluster and of one that has been in use."""

from dataclasses import replace

import gale
from gale.codec.backup import unpack_backup
from gale.codec.commands import decode, encode
from gale.core.apply import apply
from gale.core.config.config_change import FILE, Change, change_of
from gale.core.state import commands as c
from gale.core.state.cluster_state import Admission, Answer, ClusterState, NodeInfo
from gale.core.state.outcome import Applied, Outcome
from tests.unit.strategies import LOAD_BALANCERS, proposed

NOW_MS = 1_700_000_000_000
KEYS = ["A" * 43 + "=", "B" * 42 + "A="]
ANNA = c.AuditInfo("anna", "maintenance")
LB_TOML = change_of({"service": [{"name": "web", "port": 80}], "node_health": {"checks_before_routing": 1}}, FILE, True)
ADDRESSES = {name: f"10.1.0.{number}" for number, name in enumerate(("drained", "banned", "heavy", "plain"), 1)}


def put(state: ClusterState, command: c.Command) -> tuple[ClusterState, Outcome]:
    _, sequence = state.proposers.get(LOAD_BALANCERS[0], (1, 0))
    return apply(state, decode(encode(proposed(command, sequence + 1))), sequence + 2, 1, unpack_backup)


def after(state: ClusterState, *commands: c.Command) -> ClusterState:
    for command in commands:
        state, outcome = put(state, command)
        assert isinstance(outcome, Applied), outcome
    return state


def checking_in(*names: str) -> list[c.Command]:
    passed = tuple(c.Passed(NodeInfo(name, ADDRESSES[name], reports_to=3), 1) for name in names)
    return [c.Report(NOW_MS, address, passed) for address in LOAD_BALANCERS]


def announce(address: str, version: str = gale.__version__) -> c.Announce:
    return c.Announce(NOW_MS, address, "", version, LB_TOML.shared, False, address == LOAD_BALANCERS[0], LOAD_BALANCERS)


def installed() -> ClusterState:
    """Return a new cluster that has only loaded its lb.toml."""
    return after(ClusterState(), *map(announce, LOAD_BALANCERS), c.Configure(NOW_MS, LB_TOML, file="new file"))


def used() -> ClusterState:
    """Return a cluster with something in every field that a backup contains."""
    mail = {"name": "mail", "port": 25, "on_recovery": "stay", "more_nodes": [{"node": "drained", "backup": True}]}
    shop = {
        "service": [{"name": "shop", "port": 81, "check": {"http": "/up"}, "drained_nodes": ["plain"]}],
        "node": [{"hostname": "shop.example.com"}],
        "floating_address": [{"public": ["203.0.113.10"], "source": ["10.0.0.110"]}],
    }
    return after(
        replace(installed(), revoked=frozenset({"the key of a removed load balancer"})),
        *checking_in(*ADDRESSES),
        c.Configure(NOW_MS, change_of(shop, "team", True), audit=ANNA),
        c.Configure(NOW_MS, change_of({"service": [mail]}, "operator", False), audit=ANNA),
        c.Configure(NOW_MS, Change(FILE), file="old file"),
        c.Resolve(NOW_MS, {"shop.example.com": Answer(("10.9.0.1", "fd00::9"), rotates=True)}),
        c.ShareSecret(NOW_MS, b"the secret of the flow tables..."),
        *(c.RotateKey(NOW_MS, stage, b"the key that signs the beacons..") for stage in range(3)),
        c.Drain(NOW_MS, "drained", True),
        c.Ban(NOW_MS, "banned", 60_000),
        c.SetWeight(NOW_MS, "heavy", 7),
        c.SetAdmissions(NOW_MS, (Admission("operator anna", 1, ("new",), "", ("stolen",), closed=True),)),
        c.BanClients(NOW_MS, ("192.0.2.7", "2001:db8::/32"), True, 60_000, ANNA, owner="sshd"),
        c.BanClients(NOW_MS, ("192.0.2.7",), True),
        c.DrainLoadBalancer(NOW_MS, LOAD_BALANCERS[2], True),
        c.Admit(NOW_MS, "plain", KEYS[0], ADDRESSES["plain"]),
    )
