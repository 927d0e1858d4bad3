"""Checks how the node's weight is taken from the output of a command."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from gale.node import weight_command
from gale.node.weight_command import WeightCommand, weight_of
from tests.support.timeouts import WAIT_S, eventually


@pytest.mark.parametrize(
    ("line", "weight"),
    [("30", 30), ("30\n", 30), (" 75% up\n", 150), ("1%", 2), ("100%", 200), ("200%", 400), ("1000 x", 1000)],
)
def test_numbers_and_percentages_are_parsed(line: str, weight: int) -> None:
    assert weight_of(line, 200) == weight


@pytest.mark.parametrize("line", ["", "0", "0%", "up", "-3", "1001", "1000%", "3.5", "30x", "99999"])
def test_other_output_is_refused(line: str) -> None:
    with pytest.raises(ValueError, match="a weight is 1 to 1000"):
        weight_of(line, 200)


@asynccontextmanager
async def running(
    command: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[tuple[WeightCommand, asyncio.Queue[int | None]]]:
    """Run the command again and again, and yield its runner and the weights that it reports."""
    monkeypatch.setattr(weight_command, "EVERY_S", 0.01)
    reported: asyncio.Queue[int | None] = asyncio.Queue()
    runner = WeightCommand(command, 200, reported.put_nowait)
    task = asyncio.create_task(runner.run())
    try:
        async with asyncio.timeout(WAIT_S):
            yield runner, reported
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


async def test_changes_are_reported_unless_they_are_small(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "weight"
    file.write_text("100\n")
    async with running(("cat", str(file)), monkeypatch) as (runner, reported):
        assert await reported.get() == 100
        file.write_text("105\n")
        await asyncio.sleep(0.3)
        file.write_text("50%\n")  # the same weight
        await asyncio.sleep(0.3)
        file.write_text("120\n")
        assert await reported.get() == 120
        runner.use((), 200)
        assert await reported.get() is None


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        (("/no/such/command",), "/no/such/command: No such file or directory"),
        (("sh", "-c", "echo 3; exit 7"), "sh ended with code 7"),
        (("sleep", "60"), "sleep has not ended within 0.5 s"),
        (("echo", "much"), "it printed no number: a weight is 1 to 1000"),
        (("head", "-c", "100000", "/dev/zero"), "head printed a line that is too long"),
    ],
)
async def test_a_command_that_fails_changes_nothing(
    command: tuple[str, ...], reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(weight_command, "WITHIN_S", 0.5 if command[0] == "sleep" else WAIT_S)
    with capture_logs() as lines:
        async with running(command, monkeypatch) as (_, reported):
            await eventually(lambda: lines)
            await asyncio.sleep(0.1)
            assert reported.empty()
    assert len(lines) == 1, "it is said once"
    assert reason in lines[0]["reason"]
