"""Tests the queries for services, nodes and configurations, and how gale-ctl shows them."""

import json
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from gale.config import EffectiveConfig, load_lb
from gale.core.config.config_change import FILE, Change
from gale.core.config.service import Member
from gale.core.config.shared_config import SLOTS, HealthPolicy, Service, SharedConfig
from gale.core.state.cluster_state import MAX_NODES, Node, NodeInfo, Phase
from gale.core.state.commands import Configure
from gale.rpc.client import ask
from gale.rpc.to_dict import parts_to_dicts, to_dict
from gale.rpc.v1 import api_pb2 as pb
from gale.types import Counters, Traffic
from tests.rpc.box import ADDRESS, GONE, SHARED, Box, configured, load_balancer
from tests.rpc.ctl import ctl
from tests.support.timeouts import eventually
from tests.unit.config.files import MINIMAL_LB

DNS = Service("dns", 53, 53, ("203.0.113.53", "2001:db8::53"), ("tcp", "udp"), "l3", "ipv6")
TWO = replace(SHARED, health=HealthPolicy(3, 60_000), services=(*SHARED.services, DNS))
EFFECTIVE = EffectiveConfig(
    shared=dict(TWO.canonical()),
    hash=TWO.hash,
    own={"forwarding.flows": "1024"},
    warnings=("an even number of load balancers",),
    serves={"default": ("192.0.2.1:8080/tcp",)},
    machine={"kernel": "6.1"},
)


@pytest.fixture
async def box() -> AsyncIterator[Box]:
    """Yield a load balancer with two services. One node serves both, and one with weight 3 serves only the first."""
    async with load_balancer((ADDRESS, GONE), shared=TWO, in_force=EFFECTIVE) as box:
        nodes = (
            NodeInfo("one", "10.1.0.1", address6="2001:db8::1"),
            NodeInfo("two", "10.1.0.2", weight=3, services=("default",)),
        )

        def routing() -> bool:
            for info in nodes:
                box.gate.check(info, serving=True)
            shared_out = len(box.dataplane.view.owners("default")) == 2
            return shared_out and all(box.phase(info.id) is Phase.ROUTING for info in nodes)

        await eventually(routing)
        yield box


async def test_a_service_includes_its_members_when_queried_by_name(box: Box) -> None:
    services = [
        to_dict(service) for service in (await ask(box.api, "GetServices", pb.GetServicesRequest(), 3)).services
    ]
    assert [(service["name"], service["routing"], service["nodes"], service["shares"]) for service in services] == [
        ("default", 2, 2, []),
        ("dns", 1, 1, []),
    ]
    (default,) = (await ask(box.api, "GetServices", pb.GetServicesRequest(name="default"), 3)).services
    held = {share.node: (share.weight, share.slots) for share in default.shares}
    assert held == {"one": (1, SLOTS // 4), "two": (3, 3 * SLOTS // 4)}
    assert (default.slots, default.orphans) == (SLOTS, 0)


async def test_a_node_is_returned_with_its_shares_and_next_hops(box: Box) -> None:
    number = box.consensus.state.nodes["one"].number
    box.dataplane.counted = Counters(nodes={number: Traffic(7, 700, flows=2)})
    details = to_dict(await ask(box.api, "GetNode", pb.GetNodeRequest(name="one"), 3))
    assert (details["node"]["address6"], details["node"]["services"]) == ("2001:db8::1", [])
    assert [(share["service"], share["slots"]) for share in details["shares"]] == [
        ("default", SLOTS // 4),
        ("dns", SLOTS),
    ]
    mine, gone = details["load_balancers"]
    assert (mine["address"], mine["error"], mine["taken_away"]) == (ADDRESS, "", False)
    assert [(hop["address"], hop["interface"]) for hop in mine["reached"]] == [("10.1.0.1", "memory")]
    assert (mine["traffic"]["in_bytes"], mine["traffic"]["flows"]) == (700, 2)
    assert (gone["reached"], gone["traffic"]) == ([], None)
    assert "no connection" in gone["error"]


async def test_gale_ctl_shows_services_and_nodes(box: Box) -> None:
    listed = await ctl(box, "service", "list")
    assert "203.0.113.53, [2001:db8::53] port 53/tcp+udp" in listed
    assert "own addresses port 8080/tcp" in listed
    shown = await ctl(box, "service", "show", "default")
    assert "192.0.2.1:8080/tcp" in shown
    assert "75.00 %" in next(line for line in shown.splitlines() if line.startswith(" two"))
    node = await ctl(box, "node", "show", "one")
    for words in ("healthy", "10.1.0.1, 2001:db8::1", "out of memory", "100.00 %", f"{GONE}: "):
        assert words in node
    assert "no node is called eno" in await ctl(box, "node", "show", "eno", code=1)
    assert "no service is called eno: there are default, dns" in await ctl(box, "service", "show", "eno", code=1)


async def test_the_effective_configuration_is_returned(box: Box) -> None:
    answer = await ask(box.api, "GetConfiguration", pb.GetConfigurationRequest(), 3)
    mine, gone = parts_to_dicts(answer)
    assert (mine["shared"], mine["own"], mine["hash"]) == (EFFECTIVE.shared, EFFECTIVE.own, TWO.hash)
    assert (mine["serves"], mine["machine"]) == ({"default": {"places": ["192.0.2.1:8080/tcp"]}}, {"kernel": "6.1"})
    assert "no connection" in gone["error"]
    shown = await ctl(box, "config", "show", "127.0.0.1:9090")
    for words in ("service.dns.tunnel", " shared ", "forwarding.flows", "may differ", "warning: an even number"):
        assert words in shown
    assert "no load balancer has this address" in await ctl(box, "config", "show", "192.0.2.7", code=2)
    assert "no connection" in await ctl(box, "config", "show", GONE, code=1)


def written(path: Path, timeout: str) -> Path:
    path.write_text(f'{MINIMAL_LB}[node_health]\nchecks_timeout = "{timeout}"\n[forwarding]\ntarget_port = 80\n')
    return path


def effective_config(path: Path) -> EffectiveConfig:
    config = load_lb(path)
    return EffectiveConfig(dict(config.shared.canonical()), config.shared.hash, config.own)


async def diff(box: Box, *words: str, code: int = 0) -> dict[str, Any]:
    return dict(json.loads(await ctl(box, "config", "diff", *words, "-o", "json", code=code)))


async def test_config_diff_lists_the_keys_that_differ(tmp_path: Path) -> None:
    mine, other = written(tmp_path / "mine.toml", "5s"), written(tmp_path / "other.toml", "9s")
    different = replace(effective_config(other), own={**effective_config(other).own, "forwarding.flows": "1024"})
    both = (ADDRESS, GONE)
    one, two = load_balancer(both, in_force=effective_config(mine)), load_balancer(both, me=GONE, in_force=different)
    async with one as asked, two as there:
        await there.announced_to(asked)
        result = await diff(asked, code=1)
        assert result["differences"] == [
            {
                "key": "node_health.checks_timeout",
                "must_agree": True,
                "values": {ADDRESS: "5000ms", GONE: "9000ms"},
            },
            {"key": "forwarding.flows", "must_agree": False, "values": {ADDRESS: "262144", GONE: "1024"}},
        ]
        assert "9000ms" in await ctl(asked.api, "config", "diff", code=1)


async def test_a_file_is_compared_with_what_is_in_force(tmp_path: Path) -> None:
    same, other = written(tmp_path / "same.toml", "5s"), written(tmp_path / "other.toml", "9s")
    async with load_balancer(in_force=effective_config(same)) as box:
        assert (await diff(box, str(same))).items() >= {"differences": [], "errors": []}.items()
        (difference,) = (await diff(box, str(other), code=1))["differences"]
        assert difference["values"] == {ADDRESS: "5000ms", str(other): "9000ms"}
    assert "valid; hash of" in await ctl(None, "config check", same)


async def test_config_diff_shows_what_a_reload_would_do(tmp_path: Path) -> None:
    running = load_lb(written(tmp_path / "lb.toml", "5s"))
    in_force = EffectiveConfig(running.must_agree, loaded=running)
    async with configured(shared=running.shared, in_force=in_force) as box:
        file = written(tmp_path / "lb.toml", "9s")
        shown = await ctl(box, "config", "diff", str(file), code=1)
        assert "would change the cluster's configuration:\n  node_health: checks_timeout 5000ms -> 9000ms" in shown
        await box.consensus.propose(Configure(0, Change(FILE, health=HealthPolicy(checks_timeout_ms=7_000))))
        file.write_text(f"# {'x' * 100_000}\n{file.read_text()}flows = 1024")
        preview = (await diff(box, str(file), code=1))["reload"]
        assert "checks_timeout is 9000ms in the file and 7000ms in the cluster" in preview["refusal"]
        assert (preview["needs_restart"], box.consensus.state.revision) == (["forwarding.flows"], 2)


@pytest.mark.release
async def test_as_many_nodes_as_there_can_be_are_shown(box: Box) -> None:
    """Their status is larger than gRPC's default limit of 4 MiB."""
    checks = {f"192.168.100.{number}:9090": 3 for number in range(100, 107)}
    infos = [
        NodeInfo(f"{number:064}", f"10.1.{number // 256}.{number % 256}", reports_to=7) for number in range(MAX_NODES)
    ]
    nodes = {info.id: Node(info, number, Phase.JOINING, checks=checks) for number, info in enumerate(infos, 1)}
    box.consensus.state = replace(box.consensus.state, nodes=nodes)
    answer = await ask(box.api, "GetClusterStatus", pb.GetClusterStatusRequest(), 60)
    assert len(answer.nodes) == MAX_NODES
    assert answer.ByteSize() > 4 * 1024 * 1024


async def test_a_share_is_that_of_the_slot_table_of_its_own_service() -> None:
    """With more than 16 services, each table has the size that its members need."""
    small = (Service(f"s{number}", 100 + number, 80, nodes=(Member("one"),)) for number in range(17))
    large = Service("large", 99, 80, nodes=(Member("one", weight=100), Member("two")))
    patient = SharedConfig(HealthPolicy(1, 600_000))  # the nodes send no checks while gale-ctl runs
    async with configured(shared=patient) as box:
        await box.consensus.propose(Configure(0, Change("operator", (*small, large))))

        def routing() -> bool:
            for number, name in enumerate(("one", "two"), 1):
                box.gate.check(NodeInfo(name, f"10.1.0.{number}"), serving=True)
            return box.phase("one") is box.phase("two") is Phase.ROUTING

        await eventually(routing)
        rows = {row.split()[0]: row.split() for row in (await ctl(box, "node", "show", "one")).splitlines()}
    assert rows["s0"][3:5] == ["256", "100.00"]
    assert rows["large"][4] == "99.01"
