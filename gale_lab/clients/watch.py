"""Polls load balancers for their status, and prints each reply as a JSON line."""

import argparse
import asyncio
import json
import os
import signal
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any

import uvloop

from gale.errors import GaleError
from gale.rpc.client import Server, fetch_cluster_status, fetch_local_status
from gale.rpc.fanout import ASK_OTHERS_S
from gale_lab.certificates import own_credentials

Fetch = Callable[[Server, float], Awaitable[dict[str, Any]]]

# A load balancer itself waits up to ASK_OTHERS_S for peers that do not reply, so this timeout has to be longer.
TIMEOUT_S = ASK_OTHERS_S + 0.5
LOCAL = ("address", "leader", "term", "quorum", "applied_index", "generation", "config_hash")


async def local(server: Server, timeout_s: float) -> dict[str, Any]:
    """Fetch a load balancer's own status, which it returns at once, whatever state its peers are in."""
    status = await fetch_local_status(server, timeout_s)
    return {**{field: getattr(status, field) for field in LOCAL}, "leader": status.leader or None}


async def poll(server: Server, fetch: Fetch, interval_s: float, count: int) -> None:
    """Poll one server `count` times, or forever if `count` is 0.

    Every server has its own task, so one that does not reply delays no other.
    """
    polls = 0
    while not count or polls < count:
        started_s = time.monotonic()
        status = None
        error = None
        try:
            status = await fetch(server, TIMEOUT_S)
        except GaleError as failure:
            error = str(failure)
        # Exactly one of `status` and `error` is null.
        line = {"at_s": round(time.monotonic(), 4), "server": server.address, "status": status, "error": error}
        sys.stdout.write(json.dumps(line) + "\n")
        sys.stdout.flush()
        polls += 1
        await asyncio.sleep(max(0.0, started_s + interval_s - time.monotonic()))


async def watch(servers: list[Server], fetch: Fetch, interval_s: float, count: int) -> None:
    """Poll all servers until they are done, a signal arrives, or standard input is closed."""
    loop = asyncio.get_running_loop()
    pollers = asyncio.gather(*(poll(server, fetch, interval_s, count) for server in servers))
    loop.add_signal_handler(signal.SIGTERM, pollers.cancel)
    loop.add_signal_handler(signal.SIGINT, pollers.cancel)
    loop.add_reader(sys.stdin.fileno(), _cancel_at_eof, pollers)
    try:
        await pollers
    except asyncio.CancelledError:
        return


def _cancel_at_eof(pollers: "asyncio.Future[list[None]]") -> None:
    """Stop polling when standard input is closed, which also happens when the parent process dies."""
    if not os.read(sys.stdin.fileno(), 4096):
        asyncio.get_running_loop().remove_reader(sys.stdin.fileno())
        pollers.cancel()


def main() -> None:
    parser = argparse.ArgumentParser(description="Poll load balancers and print their status as JSON lines.")
    parser.add_argument("--servers", required=True, help="the API addresses, as IP:PORT,IP:PORT,…")
    parser.add_argument("--interval", type=float, default=0.1, help="seconds between two requests to one server")
    parser.add_argument("--count", type=int, default=0, help="requests to each server; 0 for no limit")
    parser.add_argument("--local", action="store_true", help="fetch each server's own status instead of the cluster's")
    options = parser.parse_args()
    fetch = local if options.local else fetch_cluster_status
    credentials = own_credentials()  # They come from GALE_CA, GALE_CERT and GALE_KEY, as for gale-ctl.
    servers = [Server(address, credentials) for address in options.servers.split(",")]
    uvloop.run(watch(servers, fetch, options.interval, options.count))


if __name__ == "__main__":
    main()
