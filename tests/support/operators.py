"""Simulates operators who drain and undrain nodes again and again. It prints one JSON line for each call."""

import argparse
import asyncio
import json
import os
import random
import signal
import sys
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import asdict, dataclass

import uvloop

from gale.errors import GaleError
from gale.rpc.client import OperatorLink, Server, operator_link
from gale_lab.certificates import own_credentials

TIMEOUT_S = 5.0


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


class OperatorClient:
    """An OperatorClient sends random commands and reads to random servers, one at a time."""

    def __init__(self, number: int, options: argparse.Namespace) -> None:
        self._number = number
        self._servers = options.servers.split(",")
        self._nodes = options.nodes.split(",")
        self._kinds = options.kinds.split(",")
        self._reads = options.reads
        self._keeps = options.keep
        self._credentials = own_credentials()
        self._kept: dict[str, OperatorLink] = {}
        self._stack = AsyncExitStack()
        self._rng = random.Random(options.seed * 1_000 + number)

    async def call(self) -> OperatorCall:
        server, node = self._rng.choice(self._servers), self._rng.choice(self._nodes)
        kind = "read" if self._rng.random() < self._reads else self._rng.choice(self._kinds)
        began_s = time.monotonic()
        drained, error = None, None
        try:
            async with self._link(server) as link:
                if kind == "read":
                    drained = await is_drained(link, node)
                else:
                    await link.set_drain(node, kind == "drain", TIMEOUT_S)
        except GaleError as failure:
            error = str(failure)
        return OperatorCall(self._number, began_s, time.monotonic(), server, node, kind, drained, error)

    @asynccontextmanager
    async def _link(self, server: str) -> AsyncIterator[OperatorLink]:
        if self._keeps:
            if server not in self._kept:
                self._kept[server] = await self._stack.enter_async_context(
                    operator_link(Server(server, self._credentials))
                )
            yield self._kept[server]
            return
        async with operator_link(Server(server, self._credentials)) as link:
            yield link

    async def close(self) -> None:
        await self._stack.aclose()


async def is_drained(link: OperatorLink, node: str) -> bool:
    """Return whether a node is drained. The read goes through the log, so it sees every earlier commit."""
    status = await link.cluster_status(TIMEOUT_S, strong=True)
    return any(entry["id"] == node and entry["drained"] for entry in status["nodes"])


async def run_client(client: OperatorClient, interval_s: float, count: int, ending: asyncio.Event) -> None:
    done = 0
    while not ending.is_set() and (not count or done < count):
        call = await client.call()
        sys.stdout.write(json.dumps(asdict(call)) + "\n")
        sys.stdout.flush()
        done += 1
        with suppress(TimeoutError):
            await asyncio.wait_for(ending.wait(), max(0.0, call.began_s + interval_s - time.monotonic()))
    await client.close()


async def run(clients: list[OperatorClient], interval_s: float, count: int) -> None:
    loop = asyncio.get_running_loop()
    ending = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, ending.set)
    loop.add_reader(sys.stdin.fileno(), _end_at_eof, ending)
    await asyncio.gather(*(run_client(client, interval_s, count, ending) for client in clients))


def _end_at_eof(ending: asyncio.Event) -> None:
    if not os.read(sys.stdin.fileno(), 4096):
        asyncio.get_running_loop().remove_reader(sys.stdin.fileno())
        ending.set()


def main() -> None:
    parser = argparse.ArgumentParser(description="drain and undrain nodes again and again")
    parser.add_argument("--servers", required=True, help="IP:PORT,IP:PORT,…")
    parser.add_argument("--nodes", required=True, help="names of nodes, with commas")
    parser.add_argument("--clients", type=int, default=1)
    parser.add_argument("--interval", type=float, default=0.02, help="seconds from a client's order to its next")
    parser.add_argument("--count", type=int, default=0, help="orders of each client; 0: until it is ended")
    parser.add_argument("--keep", action="store_true", help="keep connections from one order to the next")
    parser.add_argument("--kinds", default="drain,undrain", help="what is ordered")
    parser.add_argument("--reads", type=float, default=0.0, help="share of questions among the orders")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    uvloop.run(
        run([OperatorClient(number, options) for number in range(options.clients)], options.interval, options.count)
    )


if __name__ == "__main__":
    main()
