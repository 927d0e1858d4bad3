"""Tests which changes a reload applies, and which it reports as needing a restart."""

from collections.abc import Callable, Iterator
from copy import deepcopy
from dataclasses import replace
from functools import reduce
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Any

import msgspec
import pytest
from structlog.testing import capture_logs

from gale.config import LbConfig, NodeConfig, load_lb, load_node
from gale.config.lb import LbFile
from gale.config.machine_keys import Reloadable, machine_keys, table_type
from gale.config.node import NodeFile
from gale.config.reading import Table, read_toml
from gale.config.reload import reload_lb, reload_node, reread
from gale.config.services import is_shared
from gale.config.writing import to_toml
from gale.core.config.check import Check
from gale.core.config.keys import keys_of
from gale.core.config.listed_node import ListedNode
from gale.errors import ConfigError
from gale.runtime.systemd import ServiceManager

ROOT = Path(__file__).parents[2]
LB, NODE = load_lb(ROOT / "cmd/lb.toml"), load_node(ROOT / "cmd/node.toml")
LB_TABLES, NODE_TABLES = read_toml(ROOT / "cmd/lb.toml"), read_toml(ROOT / "cmd/node.toml")


def edited(load: Callable[[Path], Any], tables: dict[str, Any], changes: dict[str, Any]) -> Any:
    """Write a file with these keys changed, and load it."""
    tables = deepcopy(tables)
    for key, value in changes.items():
        *path, name = key.split(".")
        reduce(lambda table, inner: table.setdefault(inner, {}), path, tables)[name] = value
    with NamedTemporaryFile("w") as file:
        file.write(to_toml(tables, ""))
        file.flush()
        return load(Path(file.name))


def with_timeout(config: LbConfig, ms: int) -> LbConfig:
    return replace(config, shared=replace(config.shared, health=replace(config.shared.health, checks_timeout_ms=ms)))


def with_nodes(nodes: tuple[ListedNode, ...]) -> LbConfig:
    return replace(LB, shared=replace(LB.shared, nodes=nodes))


def test_a_reload_applies_the_health_policy() -> None:
    new = with_timeout(edited(load_lb, LB_TABLES, {"load_balancer_quorum.enforce_single_configuration": True}), 2_000)
    outcome = reload_lb(LB, new)
    assert (outcome.config, outcome.fixed) == (new, ())
    assert outcome.changed == (
        "node_health.checks_timeout: 5000ms -> 2000ms",
        "load_balancer_quorum.enforce_single_configuration: false -> true",
    )


def test_a_key_that_needs_a_restart_blocks_the_whole_reload() -> None:
    new = with_timeout(edited(load_lb, LB_TABLES, {"forwarding.flows": 1 << 19, "api.trust_local_users": True}), 2_000)
    outcome = reload_lb(LB, new)
    assert (outcome.config, outcome.changed, outcome.fixed) == (LB, (), ("forwarding.flows",))
    assert reload_lb(LB, replace(LB, shared=replace(LB.shared, services=()))).changed


KEY, OTHER_KEY = "A" * 43 + "=", "B" * 42 + "A="
TLS = {"ca": "/ca.crt", "cert": "/own.crt", "key": "/own.key"}
OTHER_TLS = {"tls.ca": "/other", "tls.cert": "/other", "tls.key": "/other", "tls.join_port": 1_005}
OTHER_WEB = {"web.address": "private", "web.port": 1_004, "web.names": ["other"]}
PEER = {"ip": "10.99.0.1", "endpoint": "192.0.2.1:51820", "key": KEY}
LB_WITH_TLS = {
    "public_interface": {"net_interface_public": "eth0"},
    "private_interface": {"net_interface_private": "eth1"},
    "load_balancer_quorum": {"addresses": ["10.99.0.1"]},
    "tls": TLS,
}
LB_WITH_WIREGUARD = LB_WITH_TLS | {
    "private_interface": {"net_interface_private": "gale0", "wireguard": {"network": "10.99.0.0/16"}},
    "load_balancer_quorum": {"addresses": [PEER]},
}
NODE_WITH_TLS = {"load_balancer": {"addresses": ["10.99.0.1"]}, "node": {"name": "web"}, "tls": TLS}
NODE_WITH_WIREGUARD = NODE_WITH_TLS | {
    "load_balancer": {"addresses": [PEER]},
    "wireguard": {"address": "10.99.0.17/16", "key": KEY},
}
LB_VALUES = {
    "public_interface.net_interface_public": ["eth0", "eth2"],
    "public_interface.arp_per_second": 20,
    "public_interface.hook": "tc",
    "public_interface.address_command": ["/other"],
    "local_check.tcp": 443,
    "private_interface.net_interface_private": "eth2",
    "private_interface.node_port": 1_001,
    "private_interface.api_port": 1_002,
    "private_interface.load_balancer_port": 1_003,
    "private_interface.wireguard.network": "10.99.0.0/24",
    "private_interface.wireguard.key_file": "/other",
    "load_balancer_quorum.addresses": ["10.99.0.2"],
    "load_balancer_quorum.enforce_single_configuration": True,
    "load_balancer_quorum.without_quorum": "release",
    "load_balancer_quorum.managed": True,
    "forwarding.flows": 1 << 19,
    "forwarding.learning_time": "5s",
    "forwarding.tunnel_source": "10.9.1.0/24",
    "state.directory": "/other",
    "connection_log.max_size": "1GB",
    "connection_log.journal": True,
    "api.socket": "off",
    "api.trust_local_users": True,
    "tls.optional": True,
    "tls.ca_key": "/other",
    **OTHER_TLS,
    **OTHER_WEB,
}
NODE_VALUES = {
    "load_balancer.addresses": ["10.99.0.2"],
    "node.name": "other",
    "node.weight": 2,
    "node.services": ["other"],
    "node.address": "10.99.0.3",
    "node.address6": "fd00::3",
    "node.drain_timeout": "5s",
    "node.backup": True,
    "node.weight_command": ["/other"],
    "health.interval": "5s",
    "health.timeout": "5s",
    "wireguard.address": "10.99.0.18/16",
    "wireguard.key": OTHER_KEY,
    "wireguard.interface": "other",
    "wireguard.key_file": "/other",
    "tls.renew": True,
    **OTHER_TLS,
    **OTHER_WEB,
}
LB_RELOADS = (
    "load_balancer_quorum.enforce_single_configuration",
    "api.trust_local_users",
    "connection_log.",
    "local_check.",
    "public_interface.address_command",
)
NODE_RELOADS = ("node.weight", "node.services", "node.drain_timeout", "node.backup", "health.", "tls.")


def declared(kind: type, prefix: str = "") -> Iterator[str]:
    for field in msgspec.structs.fields(kind):
        inner = table_type(field.type)
        yield from declared(inner, f"{prefix}{field.name}.") if inner else [prefix + field.name]


def test_every_key_of_a_machine_has_a_value_to_be_tested_with() -> None:
    # These tables are compared as a whole.
    of_a_check = {f"{table}.{key}" for table in ("health", "local_check") for key in keys_of(Check)}
    assert {key for key in declared(LbFile) if not is_shared(key)} - of_a_check == LB_VALUES.keys() - of_a_check
    assert set(declared(NodeFile)) - of_a_check == NODE_VALUES.keys() - of_a_check


@pytest.mark.parametrize(
    ("load", "compare", "files", "values", "reloads"),
    [
        (load_lb, reload_lb, (LB_WITH_TLS, LB_WITH_WIREGUARD), LB_VALUES, LB_RELOADS),
        (load_node, reload_node, (NODE_WITH_TLS, NODE_WITH_WIREGUARD), NODE_VALUES, NODE_RELOADS),
    ],
)
def test_a_reload_applies_each_key_or_says_that_it_needs_a_restart(load, compare, files, values, reloads) -> None:
    for key, value in values.items():
        tables = files["wireguard." in key]
        running, new = edited(load, tables, {}), edited(load, tables, {key: value})
        outcome, is_applied = compare(running, new), key.startswith(reloads)
        named = {line.partition(":")[0] for line in (outcome.changed if is_applied else outcome.fixed)}
        assert named & {key, f"[{key.rpartition('.')[0]}]"}, key
        assert outcome.config is (new if is_applied else running), key


def test_a_key_needs_a_restart_unless_it_is_marked() -> None:
    class Cache(Table, frozen=True):
        size: int = 1
        age: Reloadable[int] = 2

    class File(Table, frozen=True):
        cache: Cache | None = None

    assert machine_keys(File(), {}) == {"[cache]": (False, False), "cache.size": (1, False), "cache.age": (2, True)}


def test_writing_a_value_in_another_way_changes_nothing() -> None:
    tables = LB_WITH_TLS | {"private_interface": {}}
    same = {
        "public_interface.net_interface_public": ["eth0"],
        "private_interface.net_interface_private": "eth0",
        "private_interface.node_port": 7070,
        "load_balancer_quorum.addresses": ["10.99.0.1:9090"],
        "state.directory": "/var/lib/gale/",
    }
    outcome = reload_lb(edited(load_lb, tables, {}), edited(load_lb, tables, same))
    assert (outcome.changed, outcome.fixed) == ((), ())


@pytest.mark.parametrize(
    ("table", "key"),
    [
        ("private_interface", "[private_interface]"),
        ("load_balancer_quorum", "load_balancer_quorum.addresses"),
        ("tls", "[tls]"),
    ],
)
def test_removing_an_optional_table_needs_a_restart(table: str, key: str) -> None:
    tables = LB_WITH_TLS | {"private_interface": {}}
    without = {name: keys for name, keys in tables.items() if name != table}
    assert reload_lb(edited(load_lb, tables, {}), edited(load_lb, without, {})).fixed == (key,)


def test_a_reload_applies_listed_nodes() -> None:
    db, web = ListedNode("db", "10.1.0.1"), ListedNode("web", "10.1.0.2", check=Check(tcp=80))
    before = with_nodes((db,))
    outcome = reload_lb(before, with_nodes((replace(db, weight=2), web)))
    assert [node.name for node in outcome.config.nodes] == ["db", "web"]
    assert outcome.changed == (
        "node.db: 10.1.0.1; weight 1; services all; check tcp -> 10.1.0.1; weight 2; services all; check tcp",
        "node.web: absent -> 10.1.0.2; weight 1; services all; check tcp 80",
    )
    many = tuple(ListedNode(f"n{i}", f"10.1.1.{i}") for i in range(100))
    assert reload_lb(before, with_nodes((db, *many))).changed[-1].startswith("node.n99: absent -> ")


def test_every_outcome_of_a_reload_is_logged_as_one_line() -> None:
    def unreadable() -> NodeConfig:
        raise ConfigError("node.toml: not TOML")

    heavier = edited(load_node, NODE_TABLES, {"node.weight": 9})
    with capture_logs() as lines:
        assert reread(NODE, unreadable, reload_node, ServiceManager()) is NODE
        assert (
            reread(NODE, lambda: edited(load_node, NODE_TABLES, {"node.name": "other"}), reload_node, ServiceManager())
            is NODE
        )
        assert reread(NODE, lambda: replace(NODE), reload_node, ServiceManager()) is NODE
        assert reread(NODE, lambda: heavier, reload_node, ServiceManager()) is heavier
    outcomes = [(line["log_level"], line.get("reason") or line.get("keys") or line.get("changed")) for line in lines]
    assert outcomes == [
        ("error", "node.toml: not TOML"),
        ("error", "node.name"),
        ("info", None),
        ("info", "node.weight"),
    ]


def test_a_managed_cluster_can_have_one_file_because_a_reload_accepts_more_first_contacts() -> None:
    def config(*hosts: int, managed: bool = True) -> LbConfig:
        quorum = {"managed": managed, "addresses": [f"10.0.0.{host}" for host in hosts]}
        tls = {name: f"/etc/gale/{name}" for name in ("ca", "cert", "key")}
        return edited(load_lb, LB_TABLES, {"load_balancer_quorum": quorum, "tls": tls})

    key = ("load_balancer_quorum.addresses",)
    outcome = reload_lb(config(1), config(1, 2))
    assert (outcome.config.quorum, outcome.changed) == (config(1, 2).quorum, key)
    assert reload_lb(config(1, 2), config(1)).fixed == key, "it may have lost this machine's own address"
    assert reload_lb(config(1, managed=False), config(1, 2, managed=False)).fixed == key
