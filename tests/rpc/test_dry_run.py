"""Tests that every command which can do harm has a dry run, and that taking out a last healthy server warns first."""

import json
from dataclasses import replace

import pytest

from docgen.commands import leaves
from gale.cli.ctl import main
from gale.core.cluster.roster import VOTER, Roster, RosterEntry
from gale.core.state.commands import AddJoinToken, Admit, NotServing, Report, SetRoster
from gale.errors import RefusedError
from gale.rpc.client import ask
from gale.rpc.management.previews import PreviewMethods
from gale.rpc.v1 import api_pb2 as pb
from gale.types import Flow
from tests.rpc.box import ADDRESS, configured, load_balancer
from tests.rpc.ctl import ctl
from tests.rpc.floating import FLOATING, OTHER, PUBLIC, assign
from tests.rpc.members import TEN_LINES, A, B, C, passes
from tests.rpc.members import two_services as two_services
from tests.rpc.wireguard import FakeWireGuard
from tests.support.timeouts import WAIT_S, eventually

LAST = "has no member left that takes new connections"
HARMLESS = {
    *("backup", "completion", "config check", "config export", "events", "import", "support-bundle", "tls show", "top"),
    "capture",
    # These only add something, and refuse to replace what exists.
    *("cluster init", "cluster join", "cluster token create", "node join", "tls init", "tls issue", "wireguard key"),
    "node rekey",  # The node keeps its old key until the new one works.
}
# These need a lost quorum, root, a newer partner, or a backup.
TESTED_APART = {"cluster recover", "cluster reset", "config adopt", "restore"}
TESTED_APART |= {"cluster admit", "node admit", "tls admit", "tls revoke"}
DRY_RUNS = {
    "address move": (f"{PUBLIC} {OTHER}", f"to be {OTHER}"),
    "apply": ("/dev/null", "service api"),
    "client ban": ("192.0.2.8", "to be banned"),
    "client unban": ("192.0.2.7", "client 192.0.2.7: to be unbanned"),
    "cluster drain": (ADDRESS, "-> drained"),
    "cluster remove": (OTHER, "voter -> leaving"),
    "cluster token revoke": ("0123abcd", "0123abcd"),
    "cluster transfer": (OTHER, f"to be {OTHER}"),
    "cluster undrain": (OTHER, "already in effect"),
    "config undo": ("", "service api"),
    "flows kill": ("--all", "flows that match: 1"),
    "member add": (f"api {C}", C),
    "member drain": (f"api {A}", A),
    "member remove": (f"api {A}", A),
    "member undrain": (f"api {A}", "already in effect"),
    "node ban": (A, "healthy -> banned"),
    "node drain": (f"{A} --wait", "healthy -> draining"),
    "node expel": ("guest", "known -> none"),
    "node invite": ("guest", "loses its present key"),
    "node remove": ("10.0.0.99", "no node is called"),
    "node unban": (A, "already in effect"),
    "node undrain": (A, "already in effect"),
    "node weight": (f"{A} 5", "weight 1 -> weight 5"),
    "service change": ("api port=81", "81"),
    "service remove": ("api", "service api is removed"),
    "service set": ("new --port 82", "service new"),
}


def test_every_command_is_a_query_or_harmless_or_has_a_dry_run():
    commands = {name: {option for each in command.params for option in each.opts} for name, command in leaves(main)}
    changing = {name: options for name, options in commands.items() if "--watch" not in options}
    assert {name for name, options in changing.items() if "--dry-run" not in options} == HARMLESS
    assert changing.keys() - HARMLESS == DRY_RUNS.keys() | TESTED_APART


async def test_a_dry_run_describes_the_change_and_commits_nothing():
    shared = replace(TEN_LINES, floating=FLOATING.floating)
    async with load_balancer((ADDRESS, OTHER), shared=shared, configures=True, wireguard=FakeWireGuard()) as box:
        consensus = box.consensus
        await eventually(lambda: consensus.state.revision == 1 and consensus.state.floating)
        await passes(box)
        await ctl(box, f"service set api --port 8000 --target-port 80 --node {A},{B}")
        await ctl(box, "client ban 192.0.2.7")
        consensus.connected |= {OTHER}
        consensus.leader = "127.0.0.1:9092"  # As the leader, this load balancer would make changes of its own.
        roster = Roster()
        for address in (ADDRESS, OTHER):
            roster = roster.with_entry(RosterEntry(address, address, VOTER))
            await consensus.propose(SetRoster(0, roster))
        # A newer version would have to confirm that it has the flows of the address.
        await box.add_peer("0.5.0", api=str(box.api), shared=shared)
        await assign(box)
        await consensus.propose(Admit(0, "guest", "A" * 43 + "=", "10.99.0.9"))
        await consensus.propose(AddJoinToken(0, "0123abcd", "node", bytes(32), 1 << 30))
        box.dataplane.flows.all = [Flow("192.0.2.9", 40_000, "tcp", "api", PUBLIC, 8000, 1, 2_000, "established", 0.0)]
        box.operator.commit_command = box.operator.hand_over = None
        before = consensus.state
        for name, (arguments, expected) in DRY_RUNS.items():
            assert expected in await ctl(box, f"{name} {arguments} --dry-run"), name
        assert json.loads(await ctl(box, f"node ban {A} --dry-run -o json"))["dry_run"]
        assert "no node is called nobody" in await ctl(box, "node ban nobody --dry-run", code=1)
        forwarded = pb.PreviewCommandRequest(hand_over=pb.HandOverRequest(to=OTHER, here=True))
        with pytest.raises(RefusedError, match="cannot be previewed"):
            await ask(box.api, "PreviewCommand", forwarded, WAIT_S)
        after = consensus.state
        assert (after.revision, after.transitions, len(box.dataplane.flows.all)) == (2, before.transitions, 1)


async def test_a_dry_run_of_a_recovery_does_not_recover(box):
    box.consensus.quorum = False
    assert "can recover the cluster; nothing was changed" in await ctl(box, "cluster recover --dry-run")
    assert not box.consensus.quorum


async def test_an_older_load_balancer_refuses_a_dry_run_and_still_takes_the_command(monkeypatch):
    monkeypatch.delattr(PreviewMethods, "PreviewCommand")
    async with configured(shared=TEN_LINES) as box:
        await passes(box)
        assert "needs gale 0.6" in await ctl(box, f"node ban {A} --dry-run", code=1)
        assert box.phase(A) == "routing"
        await ctl(box, f"node ban {A}")
        assert box.phase(A) == "banned"


async def test_taking_out_the_last_healthy_member_warns_first(box):
    await ctl(box, f"service change api target_port=80 nodes={A}")
    await ctl(box, f"member add api {B} --backup")
    lines = [f"{command} {A}" for command in ("node ban", "node drain", "member drain api", "member remove api")]
    lines += [f"service change api nodes={B}", f"service change default except_nodes={A}"]
    for line in lines:
        assert LAST not in await ctl(box, f"{line} --dry-run"), line
    await box.consensus.propose(Report(0, ADDRESS, (NotServing(B),)))
    for line in lines:
        assert LAST in await ctl(box, f"{line} --dry-run"), line
    output = await ctl(box, f"node drain {A}")
    assert output.index(f"warning: service api {LAST}") < output.index("draining")
    await ctl(box, f"node undrain {A}")
    assert f"service default {LAST}" in json.loads(await ctl(box, f"node ban {A} -o json"))["warnings"]
