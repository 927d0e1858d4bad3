"""Measures the memory that gale-lb needs for each connected node. With 10,000 nodes, every kilobyte is 10 MB."""

import asyncio
import sys
from asyncio.subprocess import PIPE, Process

import pytest

from bench.node_simulator import CheckCounts, CheckStream, Node, address_of
from gale.node.session import CHECKS_PER_ANSWER
from tests.support.timeouts import WAIT_S

FIRST, NODES = 200, 400
KILOBYTES_MAX = 46
ANSWERS = 2


@pytest.mark.release
async def test_a_connected_node_needs_little_memory() -> None:
    listening = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "tests.rpc.listening", stdin=PIPE, stdout=PIPE
    )
    assert listening.stdin
    try:
        server = await read_line(listening)
        await check_in(server, 1, FIRST)  # This creates the server's threads and buffers.
        before = await resident(listening)
        counts = await check_in(server, FIRST + 1, NODES)
        assert counts.replies == ANSWERS * NODES
        assert (await resident(listening) - before) / NODES < 1_000 * KILOBYTES_MAX
    finally:
        listening.stdin.close()
        assert await asyncio.wait_for(listening.wait(), WAIT_S) == 0


async def check_in(server: str, first: int, count: int) -> CheckCounts:
    """Connect `count` nodes, each from its own address, and send checks. The connections stay open."""
    counts, loop, (host, _, port) = CheckCounts(), asyncio.get_running_loop(), server.rpartition(":")
    nodes = [Node(number, [server], 1) for number in range(first, first + count)]
    for number, node in enumerate(nodes, first):
        own = address_of(number).replace("10.", "127.", 1)
        _, node.streams[server] = await loop.create_connection(
            lambda: CheckStream(server, "http", counts), host, int(port), local_addr=(own, 0)
        )
        await asyncio.wait_for(node.streams[server].configured.wait(), WAIT_S)
    for answers in range(1, ANSWERS + 1):
        for node in nodes:
            for _ in range(CHECKS_PER_ANSWER if answers > 1 else 1):
                node.send_checks(overdue_s=WAIT_S)
        async with asyncio.timeout(WAIT_S):
            while counts.replies < answers * count:  # noqa: ASYNC110  what is waited for comes by the network
                await asyncio.sleep(0.02)
    return counts


async def read_line(process: Process) -> str:
    assert process.stdout
    return (await asyncio.wait_for(process.stdout.readline(), WAIT_S)).decode().strip()


async def resident(process: Process) -> int:
    assert process.stdin
    process.stdin.write(b"\n")
    return int(await read_line(process))
