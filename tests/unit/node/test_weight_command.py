"""A command that tells the node's weight."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from gale.node import weight_command
from gale.node.weight_command import WeightCommand, weight_of
from tests.patience import WAIT_S


@pytest.mark.parametrize(
    ("line", "weight"),
    [("30", 30), ("30\n", 30), (" 75% up\n", 150), ("1%", 2), ("100%", 200), ("200%", 400), ("1000 x", 1000)],
)
def test_weights(line: str, weight: int) -> None:
    assert weight_of(line, 200) == weight


@pytest.mark.parametrize("line", ["", "0", "0%", "up", "-3", "1001", "1000%", "3.5", "30x", "99999"])
def test_what_is_no_weight(line: str) -> None:
    with pytest.raises(ValueError, match="a weight is 1 to 1000"):
        weight_of(line, 200)


@asynccontextmanager
async def asked(command: tuple[str, ...], monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[WeightCommand]:
    """Again and again without a pause. What it tells is in `told`."""
    monkeypatch.setattr(weight_command, "EVERY_S", 0.01)
    told: asyncio.Queue[int | None] = asyncio.Queue()
    asking = WeightCommand(command, 200, told.put_nowait)
    asking.told = told  # type: ignore[attr-defined]
    task = asyncio.create_task(asking.run())
    try:
        yield asking
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


async def following(asking: WeightCommand) -> int | None:
    return await asyncio.wait_for(asking.told.get(), WAIT_S)  # type: ignore[attr-defined, no-any-return]


async def test_changes_are_told_unless_they_are_small(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "weight"
    file.write_text("100\n")
    async with asked(("cat", str(file)), monkeypatch) as asking:
        assert await following(asking) == 100
        file.write_text("105\n")
        await asyncio.sleep(0.3)
        file.write_text("50%\n")  # the same weight
        await asyncio.sleep(0.3)
        file.write_text("120\n")
        assert await following(asking) == 120
        asking.use((), 200)
        assert await following(asking) is None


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
        async with asked(command, monkeypatch) as asking:
            async with asyncio.timeout(WAIT_S):
                while not lines:  # noqa: ASYNC110  what is waited for is another task's work
                    await asyncio.sleep(0.01)
            await asyncio.sleep(0.1)
            assert asking.told.empty()  # type: ignore[attr-defined]
    assert len(lines) == 1, "it is said once"
    assert reason in lines[0]["reason"]
