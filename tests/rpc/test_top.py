"""Tests what gale-ctl top shows on a real terminal, and how it quits."""

import asyncio
import os
import re
import termios
from collections.abc import AsyncIterator
from typing import Any

import pytest

from gale.cli.subcommands.top import amount, busiest
from gale.core.config.shared_config import Service, SharedConfig
from gale.types import Counters, Flow, Traffic
from tests.rpc.box import ADDRESS, GONE, Box, load_balancer, with_node
from tests.rpc.ctl import ctl
from tests.rpc.pseudo_terminal import in_terminal
from tests.support.timeouts import WAIT_S, eventually


def running(box: Box, columns: int = 140, interval_s: float = 0.2):
    stale_size = {"TERM": "xterm", "COLUMNS": "50", "LINES": "10"}
    return in_terminal(box, f"top --interval {interval_s} --timeout {WAIT_S}", columns, stale_size)


@pytest.fixture
async def box() -> AsyncIterator[Box]:
    """Yield a load balancer that sends traffic to the node "web". A second one in its quorum does not answer."""
    async with with_node((ADDRESS, GONE)) as box:
        box.dataplane.counted = Counters({"forwarded": 4_242}, {"default": Traffic(1, 2)}, {1: Traffic(1, 2)})
        yield box


@pytest.mark.thorough("it starts another Python")
@pytest.mark.parametrize("key", [b"q", b"\x03"], ids=["q", "Ctrl-C"])
async def test_top_shows_the_cluster_until_the_user_quits(box: Box, key: bytes) -> None:
    async with running(box) as (terminal, program):
        words = ("1 healthy", ADDRESS, "web", "healthy", "new/s", "forwarded", "4,242", "no connection")
        await eventually(lambda: all(word in terminal.text for word in words))
        box.dataplane.flows.all = [Flow("198.51.100.7", 1, "tcp", "default", "", 80, 1, 1, "established", 0)] * 37
        for row in (r" default +1 healthy +37 ", r" web +healthy +37 "):
            await eventually(lambda row=row: any(re.match(row, line) for line in terminal.screen()))
        box.dataplane.counted = Counters({"forwarded": 1_000_000}, {}, {})
        await eventually(lambda: "1,000,000" in terminal.text)
        os.write(terminal.master, b"x")  # means nothing
        os.write(terminal.master, key)
        assert await asyncio.wait_for(program.wait(), WAIT_S) == 0
        assert termios.tcgetattr(terminal.slave) == terminal.before
        await eventually(lambda: "\x1b[?1049l" in terminal.text)  # The previous screen is restored.
        assert "Traceback" not in terminal.text


@pytest.mark.thorough("it starts another Python")
async def test_top_says_when_the_load_balancer_stops_answering(box: Box) -> None:
    async with running(box, columns=80) as (terminal, program):
        await eventually(lambda: "4,242" in terminal.text)
        box.dataplane.counted = Counters({"forwarded": -1})  # This cannot be encoded, so the call fails.
        await eventually(lambda: "not up to date" in terminal.text)
        os.write(terminal.master, b"q")
        assert await asyncio.wait_for(program.wait(), WAIT_S) == 0


@pytest.mark.thorough("it starts another Python")
async def test_services_fill_the_terminal_also_after_it_is_resized() -> None:
    shared = SharedConfig(services=tuple(Service(f"s{number:02}", 100 + number, 80) for number in range(52)))
    async with load_balancer(shared=shared) as box:
        await eventually(lambda: box.consensus.state.shared == shared)
        box.dataplane.counted = Counters({"forwarded": 7}, {"s51": Traffic(1, 2)}, {})
        async with running(box, interval_s=3_600) as (terminal, _):  # Only a resize makes it draw again.
            for columns, lines in ((140, 40), (80, 24), (220, 55), (70, 12)):
                terminal.resize(columns, lines)
                await eventually(lambda size=[columns] * lines: list(map(len, terminal.screen())) == size)
                screen = terminal.screen()
                assert all(line.strip() for line in screen), screen
                assert screen[-1].startswith("press q to quit")
                assert "forwarded" in screen[-2]
                heading = next(number for number, line in enumerate(screen) if line.startswith(" service"))
                assert f"service ({lines - 9} of 52)" in screen[heading]
                assert screen[heading + 1].startswith(" s51")
                assert len(screen[heading].rstrip()) > 0.7 * columns


async def test_without_a_terminal_it_says_what_to_do(box: Box) -> None:
    assert "gale-ctl counters --watch" in await ctl(box, "top", code=2)


def test_numbers_are_shortened_to_three_digits() -> None:
    numbers = {0.0: "0", 0.5: "0.5", 12: "12", 999.7: "1k", 12_345: "12.3k", 4_560_000: "4.56M", 7e12: "7T"}
    assert {number: amount(number) for number in numbers} == numbers


def test_the_busiest_comes_first() -> None:
    rows: dict[str, dict[str, Any]] = {
        "b": {"packets": 9, "per_s": {"packets": 1.0}},
        "a": {"packets": 9, "per_s": {"packets": 1.0}},
        "quick": {"packets": 1, "per_s": {"packets": 8.0}},
        "new": {"packets": 99, "per_s": None},
        "idle": {},
    }
    assert busiest(rows, "packets") == ["quick", "a", "b", "new", "idle"]
