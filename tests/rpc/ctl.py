"""Runs gale-ctl from asynchronous tests, while their event loop goes on serving the load balancer."""

import asyncio

from gale.rpc.client import Server
from tests.rpc.box import Box
from tests.support.ctl import Ctl, ExitCodes, Finished


async def run_ctl(target: Box | Server | None, line: str, *words: object, code: ExitCodes = None) -> Finished:
    """Run a command, and by default accept any exit code. Without a target, no --server is added."""
    server = target.api if isinstance(target, Box) else target
    return await asyncio.to_thread(Ctl(str(server or "")).run, line, *words, code=code)


async def ctl(target: Box | Server | None, line: str, *words: object, code: ExitCodes = 0) -> str:
    """Run a command and check its exit code. Return both streams of its output, as a terminal would show them."""
    done = await run_ctl(target, line, *words, code=code)
    return done.output
