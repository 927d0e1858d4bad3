"""Tests that gale-ctl waits for what passes by itself, and exits with 0 only when its work is done."""

import asyncio
import json
from unittest.mock import AsyncMock, Mock

import pytest

from gale.cli.subcommands.config_changes import pending_load_balancers
from gale.core.state.cluster_state import Phase
from gale.core.state.commands import SetAlive
from gale.errors import ConsensusError, ErrorKind, RefusedError
from gale.rpc.calls import PreconditionError
from gale.rpc.client import ask
from gale.rpc.v1 import api_pb2 as pb
from tests.rpc.box import ADDRESS, SHARED, Box, configured, load_balancer, node
from tests.rpc.box import configured_box as configured_box
from tests.rpc.ctl import run_ctl
from tests.rpc.floating import FLOATING, OTHER, PUBLIC, assign
from tests.support.timeouts import WAIT_S, eventually

PATIENT = ("--timeout", str(WAIT_S))


@pytest.mark.parametrize("command", ["service set db --port 5432", "client ban 192.0.2.7", "config undo"])
async def test_a_command_waits_for_the_end_of_an_election(box: Box, command: str) -> None:
    await run_ctl(box, "service", "set", "web", "--port", "81", *PATIENT)
    propose, refused = box.consensus.propose, []

    async def elect_after_two_attempts(command):
        if len(refused) < 2:
            refused.append(command)
            raise ConsensusError("not committed: there is no leader")
        return await propose(command)

    box.consensus.propose = elect_after_two_attempts
    before = box.consensus.state
    done = await run_ctl(box, *command.split(), *PATIENT)
    assert (done.returncode, len(refused)) == (0, 2), done
    assert (box.consensus.state.revision, len(box.consensus.state.bans)) != (before.revision, len(before.bans))


@pytest.mark.parametrize(
    ("reason", "kind", "code", "attempts"),
    [
        ("not announced yet", ErrorKind.TRY_AGAIN, 0, 2),
        ('no owner is called "try again"', ErrorKind.OTHER, 1, 1),
        ("not announced yet: try again", None, 0, 2),  # Released versions send no kind.
        ("never", None, 1, 1),
    ],
)
async def test_only_a_temporary_refusal_is_repeated(box: Box, monkeypatch, reason, kind, code, attempts) -> None:
    commit, commands = box.operator.commit_command, []
    if kind is None:
        monkeypatch.setattr("gale.rpc.calls.KIND", "unknown-key")

    async def refuse_once(command):
        commands.append(command)
        if len(commands) == 1:
            raise PreconditionError(reason, kind=kind or ErrorKind.OTHER)
        return await commit(command)

    box.operator.commit_command = refuse_once
    done = await run_ctl(box, "client", "ban", "192.0.2.7", *PATIENT)
    assert (done.returncode, len(commands)) == (code, attempts)


async def test_a_change_before_the_first_configuration_may_be_repeated_by_new_and_released_clients() -> None:
    async with load_balancer() as box:
        await eventually(lambda: box.consensus.state.load_balancers)
        for method, request in (
            ("ApplyConfig", iter([pb.ApplyConfigRequest()])),
            ("EditService", pb.EditServiceRequest()),
        ):
            with pytest.raises(RefusedError, match="try again") as refusal:
                await ask(box.api, method, request, WAIT_S)
            assert refusal.value.kind is ErrorKind.TRY_AGAIN


async def test_an_undo_with_an_unknown_outcome_is_not_undone_again(box: Box) -> None:
    await run_ctl(box, "service", "set", "web", "--port", "81", *PATIENT)
    propose, revision = box.consensus.propose, box.consensus.state.revision

    async def lose_the_outcome(command):
        outcome = await propose(command)
        if box.consensus.state.revision == revision + 1 and hasattr(command, "change"):
            raise ConsensusError("not known to be committed")
        return outcome

    box.consensus.propose = lose_the_outcome
    assert (await run_ctl(box, "config", "undo", *PATIENT)).returncode == 1
    assert box.consensus.state.revision == revision + 1


async def test_a_refusal_after_an_unknown_outcome_does_not_say_that_nothing_was_changed(box: Box, monkeypatch) -> None:
    monkeypatch.setattr("gale.cli.command.PATIENCE_S", 0.5)
    errors = iter([ConsensusError("not known to be committed")])

    async def fail(command):
        raise next(errors, ConsensusError("nothing was changed", kind=ErrorKind.NO_QUORUM))

    box.consensus.quorum, box.consensus.propose = False, fail
    assert "may still take effect" in (await run_ctl(box, "client ban 192.0.2.7", code=1)).output
    assert "nothing was changed" in (await run_ctl(box, "client ban 192.0.2.7", code=1)).output


async def test_a_change_returns_when_the_new_programs_are_loaded(box: Box) -> None:
    box.dataplane.loading = True
    changing = asyncio.create_task(run_ctl(box, "service", "set", "web", "--port", "81", "-o", "json", *PATIENT))
    await eventually(lambda: box.consensus.state.revision == 2)
    await asyncio.sleep(0.2)
    assert not changing.done()
    box.dataplane.loading = False
    done = await changing
    assert (done.returncode, json.loads(done.stdout)["pending"]) == (0, {})


@pytest.mark.thorough("it waits for a timeout")
async def test_a_change_that_the_kernel_refuses_has_failed_also_when_it_is_repeated(box: Box) -> None:
    box.dataplane.refuse = lambda write: True
    for first_line in ("committed as revision 2", "nothing changes"):
        done = await run_ctl(box, "service", "set", "web", "--port", "81", "--timeout", "3")
        assert done.returncode == 1
        assert first_line in done.stdout
        assert f"{ADDRESS}: not applied yet" in done.stdout


async def test_a_change_does_not_wait_for_a_generation_that_was_counted_without_a_quorum() -> None:
    """A load balancer is briefly alone if its new programs reset the link."""

    def status(own: int) -> dict:
        row = {"role": "follower", "alive": True, "problems": {}, "applied_index": 30}
        rows = [row | {"address": ADDRESS, "generation": own}, row | {"address": OTHER, "generation": 3}]
        return {"generation": own, "applied_index": 30, "load_balancers": rows}

    session = Mock(cluster_status=AsyncMock(side_effect=[status(4), status(3)]), timeout_s=WAIT_S, patience_s=WAIT_S)
    assert await pending_load_balancers(session) == {}


async def announce_other(box: Box, shared, api: str, alive: bool) -> None:
    """Add a load balancer to the log whose API does not answer."""
    box.consensus.connected = frozenset({ADDRESS, OTHER} if alive else {ADDRESS})
    box.consensus.leader = OTHER  # A leader would move the address away from a lost holder.
    await box.add_peer(api=api, shared=shared)
    await box.consensus.propose(SetAlive(0, OTHER, alive))


async def test_a_change_does_not_wait_for_a_load_balancer_that_is_down() -> None:
    async with configured(quorum=(ADDRESS, OTHER)) as box:
        await announce_other(box, SHARED, "127.0.0.1:1", alive=False)
        done = await run_ctl(box, "service", "set", "web", "--port", "81", *PATIENT)
    assert done.returncode == 0
    assert f"{OTHER}: not applied yet: it is down" in done.stdout


@pytest.mark.thorough("it waits for a timeout")
async def test_a_slow_load_balancer_is_not_called_unreachable() -> None:
    silent = await asyncio.start_server(lambda reader, writer: None, "127.0.0.1", 0)
    async with silent, configured((ADDRESS, OTHER)) as box:
        await announce_other(box, SHARED, f"127.0.0.1:{silent.sockets[0].getsockname()[1]}", alive=True)
        done = await run_ctl(box, "service", "set", "web", "--port", "81", "--timeout", "3")
    assert done.returncode == 1
    assert f"{OTHER}: not applied yet: it is running" in done.stdout


@pytest.mark.thorough("each case waits for a node to join")
@pytest.mark.parametrize(
    ("shared", "holder", "alive", "code"),
    [
        (FLOATING, OTHER, True, 1),
        (FLOATING, OTHER, False, 1),
        (FLOATING, ADDRESS, False, 0),
        (SHARED, "", False, 1),  # Its machine refuses the connection, so its kernel still forwards.
    ],
    ids=["slow holder", "lost holder", "lost standby", "stopped daemon"],
)
async def test_a_drain_needs_the_count_of_every_load_balancer_that_forwards(shared, holder, alive, code) -> None:
    async with load_balancer(quorum=(ADDRESS, OTHER), shared=shared) as box, node(box.nodes):
        await eventually(lambda: box.phase() is Phase.ROUTING and (not holder or box.consensus.state.floating))
        await announce_other(box, shared, "127.0.0.1:1", alive)
        if holder:
            await assign(box, holder)
        await run_ctl(box, "node", "drain", "web")
        await eventually(lambda: box.operator.flows_left("web") == 0)
        done = await run_ctl(box, "node", "drain", "web", "--wait", "--within", "1ms")
    assert done.returncode == code, done
    assert ("flows may be left" if code else "all flows have ended") in done.stdout
    assert ("not waited for, because it is down" in done.stdout) == (not code)


async def test_a_load_balancer_that_lacks_the_newest_assignment_reports_no_count() -> None:
    async with load_balancer(shared=FLOATING) as box:
        await eventually(lambda: box.controller.programmed.attached and box.consensus.state.floating)
        floating = box.consensus.state.floating
        box.consensus.leader = OTHER
        for ahead, counted in ((0, True), (1, False)):
            request = pb.GetDrainingRequest(node="web", here=True, assigned_index=floating[PUBLIC].index + ahead)
            (part,) = (await ask(box.api, "GetDraining", request, WAIT_S)).load_balancers
            assert part.HasField("flows") == counted


async def test_a_transfer_has_failed_if_a_third_load_balancer_was_elected() -> None:
    third = "127.0.0.1:9092"
    async with load_balancer(quorum=(ADDRESS, OTHER, third)) as box:
        box.consensus.connected |= {OTHER, third}
        await box.add_peer()
        box.operator.hand_over = lambda to: box.consensus.hand_over(third)
        done = await run_ctl(box, "cluster", "transfer", OTHER)
    assert (done.returncode, done.stdout) == (1, f"leader {third}: it was elected instead of {OTHER}\n")
