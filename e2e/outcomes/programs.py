"""Runs the servers and clients of many small services, some of which fail while a file exists.

python programs.py servers FILE NAME
python programs.py clients FILE ADDRESS
"""

import asyncio
import contextlib
import random
import socket
import struct
import sys
from pathlib import Path
from typing import NamedTuple


class Case(NamedTuple):
    """A Case is a service. `fault` replaces `server` on the members in `faulty` while the file exists."""

    port: int
    server: str
    client: str
    rate: float = 10
    fault: str = ""
    faulty: tuple[str, ...] = ("node-0",)
    members: tuple[str, ...] = ("node-0",)
    keys: str = ""
    is_new: bool = False  # Its first client comes after the fault has begun.
    seen: str = ""


BOTH = ("node-0", "node-1")
PROXY, UDP = "proxy_protocol = true", 'protocols = ["udp"]\ncheck.tcp = 80'
CLOSES, GIVE_UP = "closes new connections without sending a byte", "clients give up without an answer"
CASES = {
    "untrusted": Case(7001, "greet", "listen", fault="close", keys=PROXY, is_new=True, seen=CLOSES),
    "resetting": Case(7002, "greet", "listen", fault="reset", members=BOTH, seen=CLOSES),
    "frozen": Case(7003, "answer", "ask", fault="freeze", is_new=True, seen=GIVE_UP),
    "one-frozen": Case(
        7004, "answer", "ask", fault="freeze", members=BOTH, keys='balance = "round_robin"', seen=GIVE_UP
    ),
    "swallowing": Case(7005, "answer", "ask", 2, fault="swallow", seen=GIVE_UP),
    "patient": Case(7006, "answer", "wait", 5, fault="freeze", seen="clients wait in vain"),
    "cookies": Case(7007, "answer", "ask", fault="freeze", keys='syn_cookies = "always"', seen=GIVE_UP),
    "lossy": Case(7008, "answer", "ask", 40, faulty=BOTH, members=BOTH, seen="does not answer SYNs"),
    "black-hole": Case(7009, "answer", "ask", seen="clients wait in vain"),
    "deaf": Case(7010, "echo", "query", fault="mute", members=BOTH, keys=UDP, seen="does not answer datagrams"),
    # The rest stay healthy.
    "syslog": Case(7020, "", "log"),
    "collector": Case(7021, "collect", "log"),
    "polls": Case(8443, "hold", "wait", 3),
    "mixed": Case(7023, "sometimes_hold", "wait", 5, members=BOTH),
    "pool": Case(7024, "freeze", "idle", 3),
    "checked": Case(7025, "greet", "", keys=PROXY),
    "scanned": Case(7026, "answer", "scan", 20),
    "flooded": Case(7027, "answer", "forge", 200),
    "vpn": Case(7028, "echo", "stray", 1, members=BOTH, keys=UDP),
    "idle-dns": Case(53, "echo", "rare_stray", 1 / 3, keys=UDP),
    "one-way": Case(7030, "mute", "stray", members=BOTH, keys=UDP),
}
HOLD_S = 20


async def serve(how, reader, writer, is_faulty):
    if how == "close":
        await reader.read(999)
    elif how == "reset":
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        await asyncio.sleep(0.01)
    elif how == "collect":
        await reader.readline()
    elif how in ("greet", "swallow"):
        writer.write(b"* OK\r\n" * (how == "greet"))
        await reader.read()
    else:
        while how == "freeze" and is_faulty():  # noqa: ASYNC110 - another process removes the file
            await asyncio.sleep(0.2)
        if await reader.read(999):
            await asyncio.sleep(HOLD_S * (how == "hold" or (how == "sometimes_hold" and random.random() < 0.3)))
            writer.write(b"an answer")


async def run_server(case, file, name):
    def is_faulty():
        return bool(case.fault) and name in case.faulty and file.exists()

    async def accept(reader, writer):
        with contextlib.suppress(OSError), contextlib.closing(writer):
            await serve(case.fault if is_faulty() else case.server, reader, writer, is_faulty)

    if case.keys != UDP:
        return await (await asyncio.start_server(accept, "0.0.0.0", case.port, backlog=999)).serve_forever()
    loop, server = asyncio.get_running_loop(), socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    server.bind(("", case.port))
    while True:
        data, peer = await loop.sock_recvfrom(server, 999)
        if data == b"key" and case.server == "echo" and not is_faulty():
            server.sendto(data, peer)


async def visit(how, to):
    if how in ("query", "stray", "rare_stray"):
        with socket.socket(type=socket.SOCK_DGRAM) as client:
            client.sendto(b"key" if how == "query" else b"scan", to)
            return await asyncio.sleep(1)
    if how == "forge":
        return forge(to)
    reader, writer = await asyncio.open_connection(*to)
    with contextlib.closing(writer):
        writer.write(b"<13>a line\n" if how in ("ask", "wait", "log") else b"")
        if how in ("idle", "log"):
            await asyncio.sleep(random.choice((0, 2, 12, 60)))
        elif how != "scan":
            await reader.read(999)


def forge(to):
    """Send a SYN from an address of the range for benchmarks, which no machine of the lab has."""
    ends = socket.inet_aton(f"198.18.0.{random.randrange(1, 255)}") + socket.inet_aton(to[0])
    syn = struct.pack("!HHIIBBH", random.randrange(1024, 65536), to[1], random.getrandbits(32), 0, 0x50, 2, 999)
    checksum = 0xFFFF - sum(struct.unpack("!14H", ends + struct.pack("!HH", 6, 20) + syn)) % 0xFFFF
    with socket.socket(type=socket.SOCK_RAW, proto=socket.IPPROTO_RAW) as raw:
        raw.sendto(struct.pack("!BxH4xBB2x", 0x45, 40, 64, 6) + ends + syn + struct.pack("!H2x", checksum), to)


async def run_clients(case, file, address):
    async def one():
        with contextlib.suppress(OSError, TimeoutError):
            await asyncio.wait_for(
                visit(case.client, (address, case.port)), 4 if case.client in ("ask", "listen") else 99
            )

    while case.is_new and not file.exists():  # noqa: ASYNC110
        await asyncio.sleep(0.1)
    async with asyncio.TaskGroup() as group:
        while case.client:
            group.create_task(one())
            await asyncio.sleep(1 / case.rate)


async def run_vpn_peers(address):
    peers = [socket.socket(type=socket.SOCK_DGRAM) for _ in range(5)]
    while True:
        for peer in peers:
            peer.sendto(b"key", (address, CASES["vpn"].port))
        await asyncio.sleep(0.5)


async def main(role, file, argument):
    if role == "servers":
        await asyncio.gather(*(run_server(case, Path(file), argument) for case in CASES.values() if case.server))
    await asyncio.gather(run_vpn_peers(argument), *(run_clients(case, Path(file), argument) for case in CASES.values()))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
