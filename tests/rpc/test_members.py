"""Tests the commands for small changes, and the warnings of all commands that may do harm, over real gRPC."""

import asyncio
import json
import os
from dataclasses import replace
from unittest import mock

import pytest

from gale.core.config.config_change import FILE, Change
from gale.core.state.cluster_state import NodeInfo
from gale.core.state.commands import Admit, Configure, Expel, NotServing, Report
from gale.rpc.client import ask
from gale.rpc.management.dataplane import explanation_message
from gale.rpc.v1 import api_pb2 as pb
from gale.types import Explanation, Flow, Header, PacketQuery
from tests.rpc.box import ADDRESS
from tests.rpc.ctl import ctl
from tests.rpc.members import A, B, C, passes
from tests.rpc.members import two_services as two_services
from tests.rpc.pseudo_terminal import in_terminal
from tests.support.timeouts import WAIT_S, eventually

pytestmark = pytest.mark.thorough("many servers")


def serving(box, service="default"):
    """Return the nodes that own slots of a service."""
    state = box.consensus.state
    return {name for name, node in state.nodes.items() if state.slot_owners(service) & set(node.numbers)}


def undo_in(output):
    *_, last = output.splitlines()
    assert last.startswith("to undo: gale-ctl ")
    return last.removeprefix("to undo: gale-ctl ")


async def test_priorities_and_timeouts_change_at_run_time_and_are_shown(box):
    await ctl(box, f"member add api {A} --priority 3")
    await ctl(box, f"member add api {B} --priority 2")
    await ctl(box, "service change api idle_timeout=3d on_recovery=reset")
    assert serving(box, "api") == {B}
    shown = json.loads(await ctl(box, "service show api --output json"))
    assert (shown["idle_timeout_ms"], shown["on_recovery"]) == (3 * 86_400_000, "reset")
    assert [(share["priority"], share["backup"]) for share in shown["shares"]] == [(3, True), (2, True)]
    text = await ctl(box, "service show api")
    assert all(word in text for word in ("idle_timeout", "3d", "on_recovery", "priority"))

    state = box.consensus.state
    opened = Explanation(
        "opened", "redirect", "", service="api", node=state.nodes[B].number, headers=(Header("tcp", {}),)
    )
    meaning = explanation_message(ADDRESS, PacketQuery(C, 1, A, 8000, "tcp"), opened, state).meaning
    assert f"{B} is a backup with priority 2; on_recovery ends" in meaning
    assert "idle_timeout resets the connection after 3d" in meaning

    await ctl(box, f"member add api {A} --no-backup")
    assert serving(box, "api") == {A}

    for change, whose in (
        ("check.protocol=smtp", "service"),
        (f'nodes=[{{node="{B}",check={{protocol="redis"}}}}]', "member"),
    ):
        await ctl(box, f"service change api '{change}'")
        meaning = explanation_message(ADDRESS, PacketQuery(C, 1, A, 8000, "tcp"), opened, box.consensus.state).meaning
        assert f"the {whose}'s check is " in meaning
        assert ("redis" in meaning) == (whose == "member")


async def test_a_service_of_the_file_without_a_list_stays_open_to_later_nodes(box):
    before = box.consensus.state.shared
    await ctl(box, f"member add default {C} --why growth")
    await passes(box)
    assert (serving(box), serving(box, "api")) == ({A, B, C}, {A, B})
    assert f"warning: service default loses the member {A}" in await ctl(box, f"member remove default {A}")
    await ctl(box, f"member drain default {B}")
    await passes(box, NodeInfo("later", "10.0.0.8"))
    assert (serving(box), serving(box, "api")) == ({C, "later"}, {A, B})
    assert "left out of default" in await ctl(box, "node list")
    assert "drained in default" in await ctl(box, f"node undrain {B}")
    for line in (f"remove default {A}", f"drain default {B}", f"add default {C}", "add default later"):
        assert "nothing changes" in await ctl(box, f"member {line}")
    for line in (f"add default {A}", f"undrain default {B}", f"remove default {C}"):
        await ctl(box, f"member {line}")
    assert box.consensus.state.shared == before
    history = json.loads(await ctl(box, "config history -o json"))
    assert (history[2]["owner"], history[2]["why"]) == (FILE, "growth")
    assert "growth" in await ctl(box, "events")
    events = json.loads(await ctl(box, "events --last 0 -o json"))
    for since in {event["time"] for event in (events[0], events[-1])}:
        assert json.loads(await ctl(box, f"events --since {since} -o json")) == [
            event for event in events if event["time"] >= since
        ]
    assert await ctl(box, "events --since 2999-01-01 -o json") == "[]\n"
    assert "is not a time" in await ctl(box, "events --since noon", code=2)


async def test_members_and_keys_change_without_the_rest_of_the_service(box):
    await ctl(box, f"member add api {C}:81 {C}:82 --weight 3")
    await ctl(box, f"member add api {A} --backup")
    await ctl(box, f"member remove api {C}:81")
    await ctl(box, "service change api port=8001 allow=10.1.0.0/16,192.0.2.7 check.http=/up check.timeout=2s")
    await ctl(box, "service change api --unset check.timeout --unset allow slow_start=30s")
    api = box.consensus.state.shared.by_name["api"]
    assert list(map(str, api.nodes)) == [f"{A} backup", B, f"{C}:82 weight 3"]
    assert (api.port, api.target_port, api.allow, api.slow_start_ms) == (8001, 8080, (), 30_000)
    assert (api.check.http, api.check.timeout_ms) == ("/up", 0)
    assert "no member left" in await ctl(box, f"member remove api {A} {B} {C}")
    assert box.consensus.state.members_of(box.consensus.state.shared.by_name["api"]) == []


async def test_wrong_requests_are_refused_in_one_line(box):
    for line, code, reason in (
        (f"member add apy {C}", 1, "there are default, api"),
        (f"member drain api {C}", 1, f"no such member: it has {A}, {B}"),
        (f"member add api {C}:0", 2, "a port if it has its own"),
        ("member add api 127.0.0.1", 2, "over the network"),
        ("service change api", 2, "name a KEY=VALUE"),
        ("service change api slowstart=30s", 1, "unknown key"),
        ("service change api --unset check.colour", 1, "unknown key"),
        ("service change api --unset port", 1, "port: missing"),
        ("service change api name=web", 1, "cannot be renamed"),
        ("service change api port=80", 1, "another service has this port"),
        ("""service change api 'more_nodes=[{node="10.0.0.9",check={command=["true"]}}]'""", 1, "only lb.toml"),
        (f"service set api --node {C}", 2, f"gale-ctl member add api {C}"),
    ):
        (error,) = (await ctl(box, line, code=code)).splitlines()
        assert reason in error
    assert box.consensus.state.revision == 2


async def test_no_edit_is_lost_when_other_changes_come_between(box):
    propose, added = box.consensus.propose, []

    async def overtaken(command):
        """Another load balancer adds a member just before each of the first three changes."""
        if isinstance(command, Configure) and len(added) < 3:
            api = box.consensus.state.shared.by_name["api"]
            added.append(replace(api.nodes[0], node=f"10.0.1.{len(added) + 1}"))
            await propose(Configure(0, Change("operator", (replace(api, nodes=(*api.nodes, added[-1])),))))
        return await propose(command)

    requests = [pb.EditServiceRequest(service="api", action="add", members=[f"10.0.2.{n}"]) for n in range(1, 6)]
    with mock.patch.object(box.consensus, "propose", overtaken):
        answers = await asyncio.gather(*(ask(box.api, "EditService", request, WAIT_S) for request in requests))
    assert len(box.consensus.state.shared.by_name["api"].nodes) == 2 + 3 + 5
    assert sorted(answer.revision for answer in answers) == [6, 7, 8, 9, 10]


async def test_a_drained_member_is_shown_and_waited_for(box):
    number = box.consensus.state.nodes[A].number
    flows = [
        Flow("192.0.2.1", 1, "tcp", name, "10.0.0.2", 80, number, 1, "established", 0) for name in ("api", "default")
    ]
    box.dataplane.flows.all = flows
    async with asyncio.timeout(WAIT_S):
        while "1 flows left" not in (
            output := await ctl(box, f"member drain default {A} --wait --within 10ms", code=1)
        ):
            assert "not counted yet" in output
    assert "drained in default" in await ctl(box, "status --details")
    shares = json.loads(await ctl(box, "service show default -o json"))["shares"]
    assert [(share["node"], share["phase"]) for share in shares] == [(A, "draining"), (B, "routing")]
    box.dataplane.flows.all = flows[:1]
    assert json.loads(await ctl(box, f"member drain default {A} --wait -o json"))["ended"]
    await ctl(box, f"member undrain default {A}")
    box.dataplane.flows.all = flows
    assert "have not ended" in await ctl(box, f"member drain default {A} --wait --within 10ms", code=1)


FLOATING = '[[floating_address]]\npublic = ["10.0.0.50"]\nsource = ["10.0.0.51"]\n'
API = f'[[service]]\nname = "api"\nport = 8000\ntarget_port = 8080\nnodes = ["{A}", "{B}"]\n'


@pytest.mark.parametrize(
    ("line", "text", "warning"),
    [
        (f"service set api --port 8000 --node {C}", "", f"service api loses the members {A}, {B}"),
        (f"service set api --port 8000 --node {A},{B},{C}", "", "service api loses its target_port"),
        ("service set git --port 22", "", f"takes port 22/tcp from a program on load balancer {ADDRESS}"),
        ("service change default port=22", "", "takes port 22/tcp"),
        ("service set vip --port 81 --address 10.0.0.50", "", "none answers ARP"),
        ("service set vip --port 81 --address 192.0.2.50", "", "only if your routers send"),
        ("service remove api", "", "service api is removed"),
        ("config undo", "", "service api is removed"),
        ("member add api web1.example.internal", "", "or dns+web1.example.internal for a host name"),
        (f"member drain default {A} {B}", "", "no member left"),
        ("apply FILE", "", "service api is removed"),
        ("apply FILE", API + FLOATING, "service api moves to other addresses"),
        ("apply FILE --owner lb.toml", FLOATING, "service api moves to other addresses"),
        ("apply FILE --owner lb.toml", '[[service]]\nname = "default"\nport = 80\n', "default loses the members"),
    ],
)
async def test_a_script_is_warned_first_and_the_printed_command_undoes_the_change(box, tmp_path, line, text, warning):
    (tmp_path / "file").write_text(text)
    line, before = line.replace("FILE", str(tmp_path / "file")), box.consensus.state.owners
    assert warning in await ctl(box, f"{line} --dry-run")
    planned = json.loads(await ctl(box, f"{line} --dry-run -o json"))
    assert (warning in " ".join(planned["warnings"]), planned["undo"], box.consensus.state.revision) == (True, "", 2)
    output = await ctl(box, line)
    assert output.index(warning) < output.index("committed as revision 3")
    await ctl(
        box, "service set other --port 9 --owner shop --address 10.0.0.2 --set nodes=[]"
    )  # A later change must not be the one that is undone.
    await ctl(box, undo_in(output))
    assert {owner: own.entries for owner, own in box.consensus.state.owners.items() if owner != "shop"} == {
        owner: own.entries for owner, own in before.items()
    }
    done = json.loads(await ctl(box, f"{line} -o json")) if line != "config undo" else None
    assert done is None or (done["warnings"], done["undo"].split()[:4]) == (
        planned["warnings"],
        ["gale-ctl", "config", "undo", "6"],
    )


async def test_harmless_changes_have_no_warning(box):
    for line in (
        "service set mail --port 25",  # The program listens on loopback only.
        "service set dns --port 22 --protocol udp --node 10.0.0.9 --set 'check={ping=true}'",
        "service set ssh --port 22 --node 10.0.0.2",  # The local program is the member.
        f"member add api {C}",
        f"member drain api {A}",
        "service change api target_port=81",
        "client ban 10.0.0.77 192.0.2.0/24",
    ):
        output = await ctl(box, line)
        assert "warning" not in output, line
        assert "to undo" not in output


@pytest.mark.parametrize("others", [1, 50])
async def test_a_ban_of_the_own_network_is_undone_without_older_bans(box, tmp_path, monkeypatch, others):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    await ctl(box, "client ban 192.0.2.1")
    (tmp_path / "list").write_text("".join(["10.0.0.0/8\n", *(f"192.0.2.{n + 1}\n" for n in range(others))]))
    line, warning = f"client ban --file {tmp_path / 'list'}", "10.0.0.0/8 bans clients in 10.0.0.0/24, the network of"
    assert warning in await ctl(box, f"{line} --dry-run")
    assert f"is an address of node {A}" in await ctl(box, f"client ban {A} --dry-run")
    assert len(box.consensus.state.bans) == 1
    output = await ctl(box, line)
    assert (warning in output, len(box.consensus.state.bans)) == (True, others + 1)
    await ctl(box, undo_in(output))
    assert [network for network, _ in box.consensus.state.bans.items()] == ["192.0.2.1"]


async def test_only_a_node_that_is_gone_is_removed(box):
    agent = NodeInfo("agent", "10.0.0.8")
    await passes(box, agent)
    assert "stop its gale-node first" in await ctl(box, "node remove agent", code=1)
    assert f"member remove api {A} first" in await ctl(box, f"node drain {A}") + await ctl(
        box, f"node remove {A}", code=1
    )
    assert f"node drain {B} --wait first" in await ctl(box, f"node remove {B}", code=1)
    await ctl(box, "node ban agent")
    assert "node agent: forgotten" in await ctl(box, "node remove agent --dry-run")
    await ctl(box, "node unban agent")
    await box.consensus.propose(Admit(0, "agent", "A" * 43 + "=", agent.address))
    assert "expel agent first" in await ctl(box, "node remove agent", code=1)
    await box.consensus.propose(Expel(0, "agent"))
    await ctl(box, "member drain default agent")
    assert "warning: node agent is removed" in await ctl(box, "node remove agent --dry-run")
    assert "agent" in box.consensus.state.nodes
    assert "node agent: forgotten" in await ctl(box, f"node remove {agent.address} --why scrapped")
    assert (list(box.consensus.state.nodes), box.consensus.state.mesh) == ([A, B], {})
    assert box.consensus.state.shared.by_name["default"].drained_nodes == ()
    assert "an operator removed it: scrapped" in await ctl(box, "events")
    assert "no node is called agent" in await ctl(box, "node remove agent")

    await passes(box, agent)
    await box.consensus.propose(Report(0, ADDRESS, (NotServing(B), NotServing("agent"))))
    assert (await ctl(box, "node remove agent")).splitlines() == [mock.ANY, "node agent: forgotten"]
    await ctl(box, f"member remove api {B}")
    before, output = box.consensus.state.shared, await ctl(box, f"node remove {B}")
    assert [node["id"] for node in json.loads(await ctl(box, "node list -o json"))] == [A]
    await ctl(box, undo_in(output))
    assert box.consensus.state.shared.entries == before.entries


@pytest.mark.release
async def test_a_terminal_is_asked_and_a_script_is_not(box):
    async def run(words, *answers, meanwhile=None, **streams):
        async with in_terminal(box, words, **streams) as (terminal, program):
            for asked, answer in enumerate(answers, 1):
                await eventually(lambda asked=asked: terminal.text.count("[y/N]") == asked)
                if meanwhile and asked == 1:
                    await ctl(box, meanwhile)
                os.write(terminal.master, answer)
            code = await asyncio.wait_for(program.wait(), WAIT_S)
            await eventually(lambda: "warning: " in terminal.text)
            return code, terminal.text

    for answer in (b"\n", b"\x03", b"\x04"):  # Enter, Ctrl-C and Ctrl-D
        assert (await run("service remove api", answer))[0] == 1
    assert (await run("client ban 10.0.0.0/8", b"n\n"))[0] == 1
    assert (box.consensus.state.revision, len(box.consensus.state.bans)) == (2, 0)
    # The answer holds only for what was shown.
    code, text = await run(f"apply {os.devnull}", b"y\n", b"yes\n", meanwhile="service set late --port 9")
    assert (code, list(box.consensus.state.shared.by_name)) == (0, ["default"])
    assert text.index("[y/N]") < text.index("service late is removed")
    assert (await run(f"member remove default {A} --yes"))[0] == 0
    assert (await run(f"member remove default {B}", stdout=asyncio.subprocess.DEVNULL))[0] == 0
    assert serving(box) == set()
