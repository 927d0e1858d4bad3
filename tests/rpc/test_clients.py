"""Tests client bans and access lists, from gale-ctl through gRPC to the log, its snapshots and the data plane."""

import json

import pytest

from gale.cli.subcommands import ban_lists
from gale.codec.changes import PART_BYTES, parts
from gale.codec.commands import decode, encode
from gale.codec.fields import to_message
from gale.core.admin import bans
from gale.core.changes import validation
from gale.core.config.config_change import Change
from gale.core.forwarding.ban_table import ClientBan
from gale.core.replication.log_limits import ENTRY_MAX
from gale.core.state.commands import AuditInfo, BanClients, Proposal, ProposalId
from gale.lb.loop.event_log import classify_stored_subject
from gale.rpc.v1 import state_pb2
from tests.rpc.box import configured_box as configured_box
from tests.rpc.ctl import ctl
from tests.support.timeouts import eventually
from tests.unit.states import from_snapshot

MANY = [f"2001:db8:aaaa:bbbb:cccc:dddd:{number:x}:1000/120" for number in range(0x1000, 0x1000 + 700)]


async def test_a_ban_is_listed_until_it_is_lifted_or_ends(box):
    assert await ctl(box, "client ban 203.0.113.0/24") == "client 203.0.113.0/24: banned until unban\n"
    assert "client 203.0.113.7: banned until 20" in await ctl(box, "client ban 203.0.113.7/32 --for 2d --why [/b]guess")
    await eventually(lambda: len(box.dataplane.view.bans) == 2)
    assert "[/b]guess" in await ctl(box, "client list")
    event = box.consensus.state.transitions[-1]
    assert (event.subject, event.cause) == ("client 203.0.113.7", "an operator's ban, for 172800 s: [/b]guess")
    listed = json.loads(await ctl(box, "client list 203.0.113.8 -o json"))
    assert [(ban["network"], ban["until"]) for ban in listed["bans"]] == [("203.0.113.0/24", None)]
    assert "ban lifted\nstill banned as part of 203.0.113.0/24" in await ctl(box, "client unban 203.0.113.7")
    assert "no such ban" in await ctl(box, "client unban ::1")
    await eventually(lambda: len(box.dataplane.view.bans) == 1)
    await ctl(box, "client ban 2001:DB8:0::7 --for 20ms")
    await eventually(lambda: box.consensus.state.transitions[-1].cause == "the ban has ended")
    await eventually(lambda: list(dict(box.dataplane.view.bans.items())) == ["203.0.113.0/24"])


@pytest.mark.thorough("its input is large")
async def test_a_file_of_bans_is_accepted_up_to_the_limit(box, tmp_path, monkeypatch):
    monkeypatch.setattr(bans, "NETWORKS_MAX", len(MANY))
    (file := tmp_path / "drop").write_text("# März\r\n" + " ; a remark\r\n".join(MANY), "utf-16")
    await ctl(box, "client ban 192.0.2.1")
    assert "701 bans, and the limit is 700" in await ctl(box, f"client ban --file {file}", code=1)
    assert len(box.consensus.state.bans) == 1
    await ctl(box, "client unban 192.0.2.1")
    await ctl(box, f"client ban --file {file}")
    assert sorted(dict(from_snapshot(box.consensus.state).bans.items())) == MANY
    assert from_snapshot(box.consensus.state) == box.consensus.state
    assert "2 of 700 bans" in await ctl(box, "client list --limit 2")
    assert "bans lifted: 700" in await ctl(box, f"client unban --file {file}")


def owners(box):
    return sorted((banned, ban.owner) for banned, ban in box.consensus.state.bans.items())


async def test_a_client_stays_banned_until_the_ban_of_its_last_owner_has_ended(box):
    await ctl(box, "client ban 192.0.2.1 192.0.2.2 --owner long --for 100h")
    await ctl(box, "client ban 192.0.2.1 --owner short --for 20ms")
    await eventually(lambda: box.consensus.state.transitions[-1].cause == "the ban has ended")
    assert classify_stored_subject(box.consensus.state.transitions[-1])[0] == "client ban expired"
    assert "also banned by owner long" in await ctl(box, "client ban 192.0.2.1 --owner short --for 1h")
    assert from_snapshot(box.consensus.state) == box.consensus.state
    assert "ban lifted\nstill banned by owner long" in await ctl(box, "client unban 192.0.2.1 --owner short")
    assert "no such ban" in await ctl(box, "client unban 192.0.2.1 --owner short")
    assert owners(box) == [("192.0.2.1", "long"), ("192.0.2.2", "long")]
    await ctl(box, "client ban 192.0.2.2 192.0.2.3 --why 'x; the ban has ended'")
    assert classify_stored_subject(box.consensus.state.transitions[-1])[0] == "operator command"
    assert "owner long: bans lifted: 2" in await ctl(box, "client unban --all --owner long")
    assert owners(box) == [("192.0.2.2", ""), ("192.0.2.3", "")]
    await ctl(box, "client ban 192.0.2.2 --owner short")
    assert "bans lifted: 2" in await ctl(box, "client unban 192.0.2.2"), "without an owner, it lifts every ban"


async def test_owners_do_not_lift_each_others_bans_during_an_upgrade(box):
    await box.add_peer("0.4.0")
    await ctl(box, "client ban 192.0.2.1 --owner long --why long --for 100h")
    await ctl(box, "client ban 192.0.2.1 192.0.2.2 --owner short --why short --for 1h")
    assert owners(box) == [("192.0.2.1", ""), ("192.0.2.2", "")], "0.4.0 must reach the same state"
    await ctl(box, "client unban --all --owner short --why short")
    assert [ban.why for _, ban in box.consensus.state.bans.items()] == ["long"]
    await box.add_peer("0.5.0")
    await ctl(box, "client unban 192.0.2.1 --owner long --why long")
    assert not box.consensus.state.bans


@pytest.mark.parametrize(("output", "aligned"), [("table", 1_000), ("table", 0), ("json", 0), ("yaml", 0)])
async def test_a_printed_list_restores_the_bans(box, tmp_path, monkeypatch, output, aligned):
    monkeypatch.setattr(ban_lists, "ALIGNED_MAX", aligned)
    await ctl(box, f"client ban {MANY[0]} 192.0.2.1 --for 1h --owner 'jail 1' --why '[b]no # März; {'long ' * 20}1'")
    await ctl(box, "client ban 192.0.2.1")
    before = json.loads(await ctl(box, "client list -o json"))["bans"]
    (file := tmp_path / "bans").write_text((await ctl(box, f"client list -o {output}")).replace("\n", "\r\n"), "utf-16")
    await ctl(box, f"client unban --file {file}")
    assert not box.consensus.state.bans
    assert "3 in force, 0 expired" in await ctl(box, f"client ban --file {file}")
    assert sorted(map(str, json.loads(await ctl(box, "client list -o json"))["bans"])) == sorted(map(str, before))


async def test_an_expired_truncated_or_damaged_list_is_reported(box, tmp_path):
    file, since = tmp_path / "bans", "2020-01-01T00:00:00+00:00"
    file.write_text(f"192.0.2.1\t{since}\t{since}\troot\told\n192.0.2.2\t{since}\tunban\troot\tspam\n2 of 9 bans: --\n")
    output = await ctl(box, f"client ban --file {file}")
    assert "1 in force, 1 expired" in output
    assert "only 2 of 9 bans" in output
    assert [(banned, ban.why) for banned, ban in box.consensus.state.bans.items()] == [("192.0.2.2", "spam")]
    for text, words in (
        (f"192.0.2.1  {since}  2020-01-0…  root", "line 1: '2020-01-0…' is not a time"),
        ('{"bans": [{"network": "192.0', "not the complete JSON"),
        ('{"bans": [{"network": 7}]}', "ban 1: every value"),
    ):
        file.write_text(text)
        assert words in await ctl(box, f"client ban --file {file}", code=2)
    file.write_text("no client is banned\n")
    assert "0 in force" in await ctl(box, f"client ban --file {file}")


def test_listed_bans_fit_into_entries_of_the_log():
    listed = [
        (network, ClientBan(1 << 41, 1 << 41, "", "𝄞" * 199 + str(at), "𝄞" * 120)) for at, network in enumerate(MANY)
    ]
    parts = list(bans.split_ban_groups(listed))
    assert [(group.networks[0], group.ban) for part in parts for group in part] == listed
    for part in parts:
        proposal = Proposal(
            ProposalId("x", 1, 1), BanClients(0, (), True, 0, AuditInfo("𝄞" * 120, "𝄞" * 200), listed=part)
        )
        assert decode(encode(proposal)) == proposal
        assert len(encode(proposal)) < ENTRY_MAX


async def test_long_lists_pass_the_log_in_parts(box, monkeypatch):
    monkeypatch.setattr(validation, "NETWORKS_MAX", len(MANY) + 1)
    await ctl(box, f"service set db --port 5432 --set 'deny={json.dumps(MANY)}' --set 'allow=[\"::/0\"]'")
    state = box.consensus.state
    assert (state.shared.by_name["db"].allow, state.shared.by_name["db"].deny) == (("::/0",), tuple(MANY))
    assert from_snapshot(state) == state
    sizes = [to_message(part, state_pb2.Change).ByteSize() for part in parts(Change.to("x", state.shared))]
    assert max(sizes) <= PART_BYTES < sum(sizes)
    assert {"allow ::/0", "deny 700 networks"} <= set(
        map(str.strip, (await ctl(box, "service list", code=1)).splitlines())
    )
    assert MANY[-1] in await ctl(box, "config export")
    assert "list 702 networks, and the limit is 701" in await ctl(
        box, "service set web --port 81 --set 'deny=[\"::1\"]'", code=1
    )


async def test_invalid_bans_and_lists_are_refused_in_one_line(box):
    for line, code, words in (
        ("client ban", 2, "name an address"),
        ("client ban example.org", 2, "not an address or a network"),
        ("client ban 10.1.2.3/8", 2, 'write "10.0.0.0/8"'),
        ("client ban ::ffff:10.1.2.3", 2, "without ::ffff:"),
        ("client ban 0.0.0.0/0", 2, "bans everybody"),
        ("client unban --all", 2, "give --owner"),
        ("client ban 10.0.0.1 --owner 'a\tb'", 2, "printable characters"),
        ("client ban --file /no/such", 2, "No such file"),
        ("client ban 10.0.0.1 --for 9000h", 1, "a year at most"),
        ("service set db --port 1 --set allow=[]", 2, "allow = []: name a network"),
        ("service set db --port 1 --set 'deny=[\"10.0.0.256\"]'", 2, 'deny[0] = "10.0.0.256": not an address'),
    ):
        (error,) = (await ctl(box, line, code=code)).splitlines()
        assert words in error
    await box.add_peer("0.3.0")
    assert "runs gale 0.3.0" in await ctl(box, "client ban 10.0.0.1", code=1)
