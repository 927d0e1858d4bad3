"""Tests which changes a reload applies, and which it reports as needing a restart."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from gale.config import LbConfig, NodeConfig, load_lb, load_node
from gale.core.services.check import Check
from gale.core.services.listed_node import ListedNode
from gale.errors import ConfigError
from gale.reload import reload_lb, reload_node, reread
from gale.systemd import ServiceManager

ROOT = Path(__file__).parents[2]
LB, NODE = load_lb(ROOT / "cmd/lb.toml"), load_node(ROOT / "cmd/node.toml")


def with_timeout(config: LbConfig, ms: int) -> LbConfig:
    return replace(config, shared=replace(config.shared, health=replace(config.shared.health, checks_timeout_ms=ms)))


def with_nodes(nodes: tuple[ListedNode, ...]) -> LbConfig:
    return replace(LB, shared=replace(LB.shared, nodes=nodes))


def test_a_reload_applies_the_health_policy() -> None:
    new = replace(with_timeout(LB, 2_000), enforces=True)
    outcome = reload_lb(LB, new)
    assert (outcome.config, outcome.fixed) == (new, ())
    assert outcome.changed == (
        "node_health.checks_timeout: 5000ms -> 2000ms",
        "load_balancer_quorum.enforce_single_configuration: false -> true",
    )


@pytest.mark.parametrize(
    ("change", "key"),
    [
        ({"flows": 1 << 19}, "forwarding.flows"),
        ({"quorum": LB.quorum[:1]}, "load_balancer_quorum.addresses"),
        ({"public_interface": "eth7"}, "public_interface.net_interface_public"),
    ],
)
def test_a_key_that_needs_a_restart_blocks_the_whole_reload(change: dict[str, object], key: str) -> None:
    outcome = reload_lb(LB, replace(with_timeout(LB, 2_000), **{"shared": LB.shared, **change}))  # type: ignore[arg-type]
    assert (outcome.config, outcome.changed) == (LB, ())
    assert key in outcome.fixed
    both = reload_lb(LB, with_timeout(replace(LB, flows=1 << 19), 2_000))
    assert (both.config, both.changed, both.fixed) == (LB, (), ("forwarding.flows",))


FOLLOWING = {"warnings", "shared", "own", "own_tables", "reserved", "exported", "pinned"}
"""Fields that follow from others, or have a test below."""


def test_every_key_is_either_reloadable_or_reported_as_needing_a_restart() -> None:
    """Otherwise a reload would silently ignore a field that was added to a configuration later."""
    both: tuple[tuple[Any, Any], ...] = ((LB, reload_lb), (NODE, reload_node))
    for config, record_result in both:
        for field in set(type(config).__dataclass_fields__) - FOLLOWING:
            value = object() if not isinstance(getattr(config, field), bool) else not getattr(config, field)
            outcome = record_result(config, replace(config, **{field: value}))
            assert outcome.changed or outcome.fixed, field
    assert reload_lb(LB, replace(LB, shared=replace(LB.shared, services=()))).changed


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


def test_a_node_reloads_its_weight_services_and_probe_but_not_its_name() -> None:
    new = replace(NODE, weight=7, services=("web",), probe=Check(tcp=80), backup=True)
    assert reload_node(NODE, new).config == new
    assert reload_node(NODE, new).changed == ("node.weight", "node.services", "node.backup", "[health]")
    assert reload_node(NODE, replace(new, name="other")).fixed == ("node.name",)


def test_every_outcome_of_a_reload_is_logged_as_one_line() -> None:
    def unreadable() -> NodeConfig:
        raise ConfigError("node.toml: not TOML")

    with capture_logs() as lines:
        assert reread(NODE, unreadable, reload_node, ServiceManager()) is NODE
        assert reread(NODE, lambda: replace(NODE, name="other"), reload_node, ServiceManager()) is NODE
        assert reread(NODE, lambda: replace(NODE), reload_node, ServiceManager()) is NODE
        assert reread(NODE, lambda: replace(NODE, weight=9), reload_node, ServiceManager()).weight == 9
    outcomes = [(line["log_level"], line.get("reason") or line.get("keys") or line.get("changed")) for line in lines]
    assert outcomes == [
        ("error", "node.toml: not TOML"),
        ("error", "node.name"),
        ("info", None),
        ("info", "node.weight"),
    ]
