"""Tests configuration changes through the gRPC API and through gale-ctl."""

import json
from pathlib import Path
from unittest import mock

import pytest

from gale.config import EffectiveConfig, load_lb
from gale.core.state.commands import Barrier, Configure
from gale.errors import RemoteError
from gale.rpc.client import TABLES_MAX, ask, in_pieces
from gale.rpc.v1 import api_pb2 as pb
from tests.rpc.box import configured
from tests.rpc.ctl import ctl
from tests.support.timeouts import WAIT_S

SAMPLE = load_lb(Path(__file__).parents[2] / "cmd/lb.toml")
SHOP = """
[[service]]
name = "shop"
port = 81
nodes = ["10.0.0.5:32768", { node = "10.0.0.5", port = 32769, weight = 2, backup = true }]
check = { http = "/up", headers = { Authorization = "[bold]secret" } }
"""


@pytest.fixture
async def box():
    async with configured(in_force=EffectiveConfig(own_tables=SAMPLE.own_tables)) as box:
        yield box


async def applied(box, **request):
    return await ask(box.api, "ApplyConfig", in_pieces(pb.ApplyConfigRequest(**request)), WAIT_S)


def names(box):
    return list(box.consensus.state.shared.by_name)


async def test_an_unchanged_apply_at_the_present_revision_adds_no_entry(box):
    tables = json.dumps({"service": [{"name": "web", "port": 1, "nodes": []}]})
    revision = (await applied(box, tables=tables, if_revision=1)).revision
    with mock.patch.object(box.consensus, "propose", wraps=box.consensus.propose) as propose:
        assert not (await applied(box, tables=tables, if_revision=revision)).differences
    assert not [call for call in propose.call_args_list if isinstance(call.args[0], Barrier | Configure)]


async def test_new_keys_and_values_wait_for_the_last_upgrade(box):
    line = "service set db --port 5432 --set balance=round_robin --set proxy_protocol=true --set proxy_version=1"
    line += " --set server_names=DB.example,a,b,c"
    await box.add_peer("0.4.0", shared=box.consensus.state.shared)
    await ctl(box, "service set web --port 443 --set balance=least_connections --set proxy_protocol=true")
    assert "runs gale 0.4.0, which does not know" in await ctl(box, line, code=1)
    await box.add_peer("0.5.0", shared=box.consensus.state.shared)
    await ctl(box, line)
    shown = await ctl(box, "service show db", code=1)
    assert all(words in shown for words in ("round_robin", "v1", "server names: a, b, c, db.example"))
    assert "does not know this key" in await ctl(box, "member add db 10.0.0.5 --set max_connections=5", code=1)
    assert box.consensus.state.revision == 3


async def test_a_service_is_set_changed_removed_and_brought_back(box):
    line = "service set web --port 443 --target-port 8443 --node 10.0.0.5 --node 10.0.0.6:9443"
    assert "service web: added\ndry run" in await ctl(box, f"{line} --dry-run")
    assert names(box) == ["default"]
    assert "service web: added\ncommitted as revision 2" in await ctl(box, f"{line} --why launch")
    assert "nothing changes" in await ctl(box, line)
    assert "slow_start none -> 30000ms" in await ctl(box, f"{line} --set slow_start=30s --set 'check={{tcp=9}}'")
    shown = json.loads(await ctl(box, "service show web -o json", code=1))
    assert shown["owner"] == "operator"
    assert [(share["node"], share["port"]) for share in shown["shares"]] == [("10.0.0.5", 8443), ("10.0.0.6", 9443)]
    assert "10.0.0.6:9443" in await ctl(box, "service show web", code=1)
    before = box.consensus.state.shared
    await ctl(box, "service remove web")
    assert "no service is called web" in await ctl(box, "service remove web")
    await ctl(box, "config undo")
    assert box.consensus.state.shared == before
    history = json.loads(await ctl(box, "config history -o json"))
    assert [revision["why"] for revision in history[1:]] == ["launch", "", "", "undoes revision 4"]
    assert "launch" in await ctl(box, "events")


async def test_an_export_is_the_same_configuration(box, tmp_path):
    file = tmp_path / "services.toml"
    file.write_text(SHOP, encoding="utf-8-sig", newline="\r\n")
    await ctl(box, f"apply {file} --owner shop")
    assert "secret" not in await ctl(box, "config history") + await ctl(box, "service show shop", code=1)
    file.write_text(await ctl(box, "config export"))
    assert load_lb(file).shared == box.consensus.state.shared
    for owner in ("shop", "lb.toml"):
        file.write_text(await ctl(box, f"config export --owner {owner}"))
        assert "nothing changes" in await ctl(box, f"apply {file} --owner {owner}")
    file.write_text("")
    await ctl(box, f"apply {file} --owner shop")
    assert names(box) == ["default"]


async def test_a_service_is_handed_to_the_file_once_every_load_balancer_can_follow(box):
    await ctl(box, "service set web --port 81")
    await ctl(box, "service set shop --port 82 --owner team")
    await box.add_peer("0.8.0", shared=box.consensus.state.shared)
    assert "belongs to operator, and load balancer" in await ctl(box, "config adopt", code=1)
    await box.add_peer("0.9.0", shared=box.consensus.state.shared)
    assert "service web: owner operator -> lb.toml\ndry run" in await ctl(box, "config adopt --dry-run")
    assert "service web: owner operator -> lb.toml\ncommitted" in await ctl(box, "config adopt")
    assert "nothing changes" in await ctl(box, "config adopt web")
    assert "belongs to lb.toml" in await ctl(box, "service remove web", code=1)
    assert "service web: owner lb.toml -> operator" in await ctl(box, "config undo")
    assert "team can no longer change" in await ctl(box, "config adopt --owner team")


async def test_a_file_is_compared_with_the_entries_of_other_owners_that_it_copies(tmp_path):
    file = tmp_path / "lb.toml"
    in_force = EffectiveConfig(SAMPLE.must_agree, own=SAMPLE.own, own_tables=SAMPLE.own_tables)
    async with configured(shared=SAMPLE.shared, in_force=in_force) as box:
        file.write_text(SHOP + '[[node]]\nname = "own"\naddress = "10.0.0.5"\n')
        await ctl(box, f"apply {file}")
        file.write_text(await ctl(box, "config export"))
        assert load_lb(file).exported == 2
        await ctl(box, "service set later --port 82 --owner kubernetes")
        shown = " ".join((await ctl(box, f"config diff {file}")).split())
        assert "no key differs" in shown
        assert "owned by operator, and only copied in the file: service shop, node own" in shown
        assert "owned by kubernetes, and not in the file: service later" in shown
        await ctl(box, "service change shop slow_start=1s")
        (difference,) = json.loads(await ctl(box, f"config diff {file} -o json", code=1))["differences"]
        assert list(difference["values"].values()) == ["1000ms", None]
        shown = await ctl(box, "config show") + await ctl(box, "config show -o json")
        assert "owned by kubernetes: service later" in shown
        assert "secret" not in shown


async def test_a_wrong_change_is_refused_in_one_line(box):
    for line, code, reason in (
        ("service set web", 2, "port: missing"),
        ("service set web --port 81 --set colour=red", 2, "colour: unknown key"),
        ("service set web --port 8080", 1, "default, which belongs to lb.toml"),
        ("service remove default", 1, "belongs to lb.toml"),
        ("""service set web --port 81 --set 'check={command=["true"]}'""", 1, "only lb.toml"),
        ("config undo", 1, "there was none before it"),
        ("config export --owner shop", 1, "the owners are lb.toml"),
    ):
        (error,) = (await ctl(box, line, code=code)).splitlines()
        assert reason in error
    for request, reason in (
        ({"tables": "[" * 100_000}, "a JSON object"),
        ({"tables": '{"\\ud800": 1}'}, "a JSON object"),
        ({"prune": True, "owner": "lb.toml"}, "a JSON object"),
        ({"tables": " " * (TABLES_MAX + 1)}, "8 MiB"),
        ({"tables": '{"service": [{"name": "a", "port": 81}, null]}'}, r"service\[1\]"),
        ({"remove": ["default"]}, "service NAME"),
        ({"remove": ["service web"], "if_revision": 7}, "at revision 1"),
    ):
        with pytest.raises(RemoteError, match=reason):
            await applied(box, **request)
    assert (box.consensus.state.revision, names(box)) == (1, ["default"])


@pytest.mark.thorough("its input is large")
async def test_a_change_can_be_longer_than_a_message(box):
    nodes = [f"10.0.0.{host}" for host in range(1, 101)]
    tables = json.dumps({"service": [{"name": f"s{port}", "port": port, "nodes": nodes} for port in range(100, 160)]})
    assert len(tables) > 64 * 1024
    assert (await applied(box, tables=tables)).revision == 2
    assert len(names(box)) == 61
