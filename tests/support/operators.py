"""Simulates operators who drain and undrain nodes again and again. It prints one JSON line for each call."""

import asyncio
import json
import os
import random
import sys
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import asdict, dataclass

import uvloop

from gale.errors import GaleError
from gale.rpc.client import OperatorLink, Server, operator_link
from gale_lab.certificates import own_credentials

TIMEOUT_S = 5.0


@dataclass(frozen=True, slots=True)
class Plan:
    """A Plan is this program's only argument, as JSON.

    - `count` is the number of calls of each client, or 0 for no limit.
    - `reads` is the share of calls that only read the node's state.
    - `keep` reuses connections.
    """

    servers: Sequence[str]
    nodes: Sequence[str]
    clients: int = 1
    interval_s: float = 0.02
    count: int = 0
    kinds: Sequence[str] = ("drain", "undrain")
    reads: float = 0.0
    keep: bool = False
    seed: int = 1


@dataclass(frozen=True, slots=True)
class OperatorCall:
    """An OperatorCall is one command or read, with its monotonic start and end times.

    `drained` is what a read found. `error` is None if the call succeeded. Otherwise, its result is unknown.
    """

    client: int
    began_s: float
    ended_s: float
    server: str
    node: str
    kind: str
    drained: bool | None
    error: str | None

    @property
    def took_s(self) -> float:
        return self.ended_s - self.began_s


async def is_drained(link: OperatorLink, node: str) -> bool:
    """Return whether a node is drained. The read goes through the log, so it sees every earlier commit."""
    status = await link.cluster_status(TIMEOUT_S, strong=True)
    return any(entry["id"] == node and entry["drained"] for entry in status["nodes"])


async def run_client(number: int, plan: Plan, ending: asyncio.Event) -> None:
    """Send random commands and reads to random servers, one at a time."""
    rng, credentials = random.Random(plan.seed * 1_000 + number), own_credentials()
    links: dict[str, OperatorLink] = {}
    async with AsyncExitStack() as stack:
        for _ in range(plan.count or sys.maxsize):
            server, node = rng.choice(plan.servers), rng.choice(plan.nodes)
            kind = "read" if rng.random() < plan.reads else rng.choice(plan.kinds)
            began_s, drained, error = time.monotonic(), None, None
            try:
                if server not in links:
                    links[server] = await stack.enter_async_context(operator_link(Server(server, credentials)))
                if kind == "read":
                    drained = await is_drained(links[server], node)
                else:
                    await links[server].set_drain(node, kind == "drain", TIMEOUT_S)
            except GaleError as failure:
                error = str(failure)
            if not plan.keep:
                links.clear()
                await stack.aclose()
            call = OperatorCall(number, began_s, time.monotonic(), server, node, kind, drained, error)
            sys.stdout.write(json.dumps(asdict(call)) + "\n")
            sys.stdout.flush()
            with suppress(TimeoutError):
                await asyncio.wait_for(ending.wait(), max(0.0, began_s + plan.interval_s - time.monotonic()))
            if ending.is_set():
                return


async def run(plan: Plan) -> None:
    """Run the clients until they have made their calls, or the standard input is closed."""
    ending = asyncio.Event()
    asyncio.get_running_loop().add_reader(sys.stdin.fileno(), _end_at_eof, ending)
    await asyncio.gather(*(run_client(number, plan, ending) for number in range(plan.clients)))


def _end_at_eof(ending: asyncio.Event) -> None:
    if not os.read(sys.stdin.fileno(), 4096):
        asyncio.get_running_loop().remove_reader(sys.stdin.fileno())
        ending.set()


if __name__ == "__main__":
    uvloop.run(run(Plan(**json.loads(sys.argv[1]))))
