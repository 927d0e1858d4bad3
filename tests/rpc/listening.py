"""Runs only gale-lb's node service, as a process of its own: `python -m tests.rpc.listening`.

It first prints its address. Then, for each line of input, it prints its resident memory in bytes.
"""

import asyncio
import os
import sys
from pathlib import Path

import uvloop

from gale.net.rate_limit import NODE_LIMITS
from tests.rpc.certificates import HeartbeatReceiver, serving


def resident() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def say(what: object) -> None:
    sys.stdout.write(f"{what}\n")
    sys.stdout.flush()


async def main() -> None:
    async with serving(None, gate=HeartbeatReceiver(), limits=NODE_LIMITS) as address:
        say(address)
        while await asyncio.to_thread(sys.stdin.readline):
            say(resident())


if __name__ == "__main__":
    uvloop.run(main())
