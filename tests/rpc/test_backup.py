"""Tests gale-ctl backup and restore, and the paging of responses that exceed gRPC's default size limit."""

import json
from dataclasses import replace
from pathlib import Path

import grpc
import pytest

from gale.codec.backup import pack_backup
from gale.core.backup import Origin
from gale.core.config.config_change import FILE
from gale.core.config.shared_config import Service, SharedConfig
from gale.core.forwarding.ban_table import BanTable, ClientBan
from gale.core.steps import at_once
from gale.rpc.management.pages import PAGE_BYTES, paginate, truncate_lines
from gale.rpc.v1 import api_pb2 as pb
from gale.rpc.v1.api_pb2_grpc import ManagementServiceStub
from tests.rpc.box import Box, configured
from tests.rpc.box import configured_box as configured_box
from tests.rpc.ctl import ctl, run_ctl
from tests.support.timeouts import WAIT_S


async def test_a_restore_over_a_cluster_in_use_needs_force_and_can_be_undone(box: Box, tmp_path: Path) -> None:
    file = tmp_path / "[bold] gale.backup"
    await ctl(box, "service set shop --port 81 --owner team")
    assert f"saved in {file}: revision 2, 2 services" in await ctl(box, f"backup '{file}'")
    assert file.stat().st_mode & 0o777 == 0o600
    await ctl(box, "service set later --port 82")
    assert "--force" in (await run_ctl(box, f"restore '{file}'", code=1)).stderr
    assert "service later: removed\ndry run" in await ctl(box, f"restore '{file}' --force --dry-run")
    assert "later" in box.consensus.state.shared.by_name
    answer = json.loads(await ctl(box, f"restore '{file}' --force --why mistake -o json"))
    assert (answer["revision"], box.consensus.state.owners.keys()) == (4, {FILE, "team"})
    assert "mistake" in await ctl(box, "events -o json")
    await ctl(box, f"restore --force {answer['kept']}")
    assert box.consensus.state.shared.by_name.keys() == {"default", "shop", "later"}


async def test_unusable_files_are_refused_in_one_line(box: Box, tmp_path: Path) -> None:
    file, state = tmp_path / "lb.toml", box.consensus.state
    file.write_text("[node_health]\n")
    assert "exists and is not a backup" in (await run_ctl(box, f"backup {file}", code=2)).stderr
    assert file.read_text() == "[node_health]\n"
    assert "not a regular file" in (await run_ctl(box, f"backup {tmp_path}", code=2)).stderr
    assert "cannot be written" in (await run_ctl(box, f"backup {tmp_path}/missing/file", code=1)).stderr
    assert "not a backup of gale" in (await run_ctl(box, f"restore {file}", code=2)).stderr
    assert "No such file" in (await run_ctl(box, f"restore {tmp_path}/missing", code=2)).stderr
    file.write_bytes(at_once(pack_backup(state, Origin(1, "lb", "9.0.0"))))
    assert "gale 9.0.0 made it" in (await run_ctl(box, f"restore {file}", code=1)).stderr
    wrong = replace(state, owners={FILE: SharedConfig(services=(Service("web", 70_000, 80),))})
    file.write_bytes(at_once(pack_backup(wrong, Origin(1, "lb", "0.5.0"))))
    assert "service web: port" in (await run_ctl(box, f"restore {file}", code=1)).stderr
    assert box.consensus.state.owners is state.owners


async def test_without_a_quorum_only_a_local_backup_is_made(box: Box, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("gale.cli.command.PATIENCE_S", 0)
    box.consensus.quorum = False
    assert "--local" in (await run_ctl(box, f"backup {tmp_path}/file", code=1)).stderr
    assert not (tmp_path / "file").exists()
    assert "revision 1" in await ctl(box, f"backup {tmp_path}/file --local")


async def pages(call, request) -> list:
    result = [await call(request, timeout=WAIT_S)]
    while result[-1].next_page_token:
        result.append(await call(type(request)(page_token=result[-1].next_page_token), timeout=WAIT_S))
    return result


@pytest.mark.release
async def test_a_plain_client_reads_large_answers_in_pages_and_a_large_state_is_restored(
    box: Box, tmp_path: Path
) -> None:
    bans = ((f"10.9.{n >> 8}.{n & 255}", ClientBan(n, who="fail2ban on lb-0", why="x" * 60)) for n in range(45_000))
    box.consensus.state = replace(box.consensus.state, bans=BanTable().added(bans))
    async with grpc.aio.insecure_channel(box.api.address) as channel:
        stub = ManagementServiceStub(channel)
        with pytest.raises(grpc.aio.AioRpcError, match="larger than max"):
            await stub.GetClientBans(pb.GetClientBansRequest(), timeout=WAIT_S)
        listed = await pages(stub.GetClientBans, pb.GetClientBansRequest(page_size=100_000))
    assert len({ban.network for page in listed for ban in page.bans}) == listed[-1].total == 45_000
    await ctl(box, f"backup {tmp_path}/file")
    async with configured(directory=tmp_path) as new:
        assert "45000 banned clients" in await ctl(new, f"restore {tmp_path}/file")
        assert new.consensus.state.bans == box.consensus.state.bans


async def test_pages_describe_one_moment_and_their_tokens_serve_one_call(box: Box) -> None:
    await ctl(box, "client ban 192.0.2.1 192.0.2.2 192.0.2.3")
    async with grpc.aio.insecure_channel(box.api.address) as channel:
        stub = ManagementServiceStub(channel)
        first = await stub.GetClientBans(pb.GetClientBansRequest(page_size=2))
        await ctl(box, "client unban 192.0.2.1")
        last = await stub.GetClientBans(pb.GetClientBansRequest(page_token=first.next_page_token))
        assert [ban.network for ban in (*first.bans, *last.bans)] == ["192.0.2.1", "192.0.2.2", "192.0.2.3"]
        assert (last.total, last.next_page_token) == (3, "")
        for token in (first.next_page_token, "unknown", "."):
            with pytest.raises(grpc.aio.AioRpcError, match="unknown or has expired"):
                await stub.ExportConfig(pb.ExportConfigRequest(page_token=token))
        whole = await stub.GetClusterStatus(pb.GetClusterStatusRequest())
        assert await pages(stub.GetClusterStatus, pb.GetClusterStatusRequest(page_size=9)) == [whole]


def test_a_long_text_is_continued_on_the_next_page() -> None:
    answer = pb.ExportConfigResponse(revision=7, tables="aä€" * 900_000, owners=["a", "b"])
    result = at_once(paginate(answer, 1_000))
    assert max(page.ByteSize() for page in result) <= PAGE_BYTES + 100
    assert "".join(page.tables for page in result) == answer.tables
    assert {page.revision for page in result} == {7}
    assert [owner for page in result for owner in page.owners] == ["a", "b"]


def test_the_part_of_a_load_balancer_is_continued_on_the_next_page() -> None:
    nodes = {name: pb.Traffic(flows=number) for number, name in enumerate("abc")}
    parts = [pb.Counters(address="one", time_ms=5, nodes=nodes), pb.Counters(address="two", error="no answer")]
    result = at_once(paginate(pb.GetCountersResponse(load_balancers=parts), 2))
    assert [[(part.address, sorted(part.nodes)) for part in page.load_balancers] for page in result] == [
        [("one", ["a", "b"])],
        [("one", ["c"]), ("two", [])],
    ]
    assert result[1].load_balancers[0] == pb.Counters(address="one", time_ms=5, nodes={"c": nodes["c"]})


def test_the_response_to_a_change_fits_into_the_default_size_limit() -> None:
    lines = [f"service s{number}: {'x' * 2_000}" for number in range(4_000)]
    assert pb.ConfigChanged(differences=truncate_lines(lines)).ByteSize() < 4 << 20
    assert truncate_lines(lines)[-1] == f"and {4_001 - len(truncate_lines(lines))} more, which are too long to list"
    assert truncate_lines(lines[:1_000]) == lines[:1_000]
