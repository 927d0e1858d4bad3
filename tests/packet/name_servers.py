"""Generates machines with a resolv.conf, a hosts file and name servers, and builds each in namespaces of its own."""

import asyncio
import ctypes
import os
import socket
import subprocess
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from random import Random

import dns.flags
import dns.message
import dns.rcode
import dns.rrset

CLONE_NEWNS, CLONE_NEWUTS, CLONE_NEWNET = 0x20000, 0x4000000, 0x40000000
MS_BIND, MS_REC, MS_PRIVATE = 0x1000, 0x4000, 0x40000
TTL_S = 7
DOMAINS = ("a.test", "b.test", "c.test", "d.test")
SPELLINGS = {"127.0.0.1": "127.1", "127.0.0.2": "0x7f.0.0.2", "127.0.0.3": "127.0.0.03", "::1": "0::1"}
SERVERS = (
    *["ordinary"] * 8,
    *("silent", "closed", "lame", "SERVFAIL", "REFUSED", "NOTIMP", "rejects EDNS", "drops EDNS", "drops AAAA"),
    *("truncates", "no TCP", "only TCP", "stray reply first", "trailing bytes", "broken additional record"),
)
RECORDS = (
    *["A", "A and AAAA", "NXDOMAIN", "empty"] * 3,
    *("AAAA", "alias", "alias without address", "many", "SERVFAIL", "REFUSED", "FORMERR", "silent"),
    *("SERVFAIL for A", "SERVFAIL for AAAA", "NXDOMAIN for AAAA", "NXDOMAIN for A"),
    *("alias to a removed name", "A of another name", "A of another class too", "address with NXDOMAIN", "only TXT"),
)
ODD_LINES = (
    *(b"# f\xfcr das Labor", b"; nameserver 127.0.0.9", b"", b"nameserver", b"search", b"domain", b"options"),
    *(b"nameserver localhost", b"nameserver 127.0.0.9:53", b"nameserver 300.1.1.1", b"nameserver f\xfcr"),
    *(b" search other.test", b"SEARCH other.test", b"lookup file bind", b"sortlist 10.0.0.0/8", b"\0\0"),
    *(b"# page\x0csearch other.test", b"options ndots", b"options ndots:x", b"options inet7 trust-ad"),
)
OPTIONS = ("ndots:0", "ndots:2", "ndots:5", "ndots:99", "ndots:3x", "edns0", "use-vc", "no-tld-query", "no-aaaa")


@dataclass
class Machine:
    """A Machine has everything that decides what `name` resolves to. All of its name servers have the same zone."""

    name: str
    resolv_conf: bytes | None
    servers: dict[str, str]  # the behaviour at each address
    zone: dict[str, str]  # the kind of records of each full name
    hosts: bytes | None = b""
    own_name: str = "lb"
    environment: dict[str, str] = field(default_factory=dict)
    delays_s: dict[str, float] = field(default_factory=dict)  # These servers take so long to reply over UDP.


def generate(seed: int) -> Machine:
    chance = Random(seed)
    name = chance.choice(("db", "db", "db.prod", "db.prod.test", "db.prod.test."))
    servers = {address: chance.choice(SERVERS) for address in SPELLINGS}
    lines = [
        "nameserver" + chance.choice(" \t") + chance.choice((address, address, SPELLINGS[address], f"{address} # main"))
        for address in chance.sample(list(servers), chance.choice((0, 1, 1, 2, 2, 3, 4)))
    ]
    for _ in range(chance.choice((0, 1, 1, 1, 2))):
        domains = chance.sample((*DOMAINS, *DOMAINS, "a.test.", "B.Test", ".", "#", "x..test"), chance.randint(1, 5))
        lines.append(" ".join((chance.choice(("search", "search", "domain")), *domains)))
    lines += [f"options {option}" for option in chance.sample(OPTIONS, chance.choice((0, 0, 1, 2)))]
    content = [*map(str.encode, lines), *chance.sample(ODD_LINES, chance.choice((0, 0, 1, 2)))]
    chance.shuffle(content)
    entries = [f"10.8.0.1 {name}", f"10.8.0.2\tother {name.upper()} # x", f"fd08::1 {name}", f"::ffff:10.8.0.3 {name}"]
    entries += [f"10.8.0.4 other # {name}", f"# \f10.8.0.5 {name}", f"10.8.6 {name}", f"10.8.0.7 {name}.a.test", "ü"]
    hosts = "\n".join(chance.sample(entries, chance.choice((0, 0, 0, 1, 2)))).encode("latin-1")
    environment = {"RES_OPTIONS": "timeout:1 attempts:1" + chance.choice(("", "", "", " ndots:4"))}
    if chance.random() < 0.1:
        environment["LOCALDOMAIN"] = "d.test c.test"
    full_names = [name.removesuffix("."), *(f"{name}.{domain}" for domain in DOMAINS)]
    return Machine(
        name,
        b"\n".join(content) + chance.choice((b"", b"\n")) if chance.random() < 0.95 else None,
        servers,
        {full_name: chance.choice(RECORDS) for full_name in full_names},
        hosts if chance.random() < 0.95 else None,
        chance.choice(("lb", "lb.c.test")),
        environment,
    )


def enter(machine: Machine, folder: Path) -> None:
    """Move the calling thread into new namespaces, in which /etc has only the machine's files."""
    files = {"resolv.conf": machine.resolv_conf, "hosts": machine.hosts, "nsswitch.conf": b"hosts: files dns\n"}
    folder.mkdir(exist_ok=True)
    for name, content in {**files, "host.conf": b"multi on\n"}.items():
        if content is not None:
            (folder / name).write_bytes(content)
    libc = ctypes.CDLL(None, use_errno=True)
    if (
        libc.unshare(CLONE_NEWNS | CLONE_NEWUTS | CLONE_NEWNET)
        or libc.mount(None, b"/", None, MS_REC | MS_PRIVATE, None)
        or libc.mount(bytes(folder), b"/etc", None, MS_BIND, None)
    ):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    socket.sethostname(machine.own_name)
    # The C library asks only for the IP versions that the machine has an address of.
    commands = "link set lo up\naddress add 10.7.0.1/32 dev lo\naddress add fd07::1/128 dev lo nodad\n"
    subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True)


def _respond(machine: Machine, query: dns.message.Message) -> dns.message.Message | None:
    """Return what an ordinary server replies. Each name of the zone has addresses of its own."""
    owner, kind = query.question[0].name, query.question[0].rdtype.name
    name = owner.to_text(omit_final_dot=True).lower()
    records = machine.zone.get(name, "NXDOMAIN")
    reply = dns.message.make_response(query, recursion_available=True)
    if records == "silent":
        return None
    if (code := records.removesuffix(f" for {kind}")) in dns.rcode.Rcode.__members__:
        reply.set_rcode(dns.rcode.from_text(code))
        return reply
    if records.startswith("alias"):
        reply.answer.append(dns.rrset.from_text(owner, TTL_S, "IN", "CNAME", "target.test."))
        owner = "target.test."
    if records in ("alias to a removed name", "address with NXDOMAIN"):
        reply.set_rcode(dns.rcode.NXDOMAIN)
    elif records == "A of another name":
        owner = "other.test."
    elif records == "A of another class too":
        reply.answer.append(dns.rrset.from_text(owner, TTL_S, "CH", "A", "chaos.test. 7"))
    elif records == "only TXT":
        reply.answer.append(dns.rrset.from_text(owner, TTL_S, "IN", "TXT", "text"))
    if records not in (
        "empty",
        "alias without address",
        "alias to a removed name",
        "only TXT",
        "AAAA" if kind == "A" else "A",
    ):
        prefix = ("10.9.{}." if kind == "A" else "fd09:{}::").format(1 + list(machine.zone).index(name))
        addresses = [f"{prefix}{1 + host}" for host in range(36 if records == "many" else 1)]
        reply.answer.append(dns.rrset.from_text(owner, TTL_S * (1 + len(reply.answer)), "IN", kind, *addresses))
    return reply


def _replies(machine: Machine, address: str, wire: bytes, over_tcp: bool) -> list[bytes]:
    """Return the messages with which the server at this address replies."""
    behaviour, query = machine.servers[address], dns.message.from_wire(wire)
    reply = _respond(machine, query)
    is_dropped = {"silent": True, "drops EDNS": query.edns >= 0, "drops AAAA": query.question[0].rdtype.name == "AAAA"}
    if reply is None or is_dropped.get(behaviour):
        return [wire[:2] + b"\x81\x82" + wire[4:]] if over_tcp else []  # Over TCP, the C library would wait for ever.
    if behaviour == "rejects EDNS" and query.edns >= 0:
        return [wire[:2] + b"\x81\x81" + bytes(8)]
    if behaviour in ("lame", "SERVFAIL", "REFUSED", "NOTIMP"):
        reply = dns.message.make_response(query, recursion_available=behaviour != "lame")
        reply.set_rcode(dns.rcode.NOERROR if behaviour == "lame" else dns.rcode.from_text(behaviour))
    if behaviour == "another view":
        reply.answer = [dns.rrset.from_text(query.question[0].name, TTL_S, "IN", "A", "10.6.0.1")]
    if not over_tcp and (behaviour == "truncates" or len(reply.to_wire(max_size=65_535)) > max(512, query.payload)):
        reply.answer.clear()
        reply.flags |= dns.flags.TC
    data = reply.to_wire(max_size=65_535)
    if behaviour == "broken additional record":
        data = data[:11] + bytes([data[11] + 1]) + data[12:] + b"\xc0\x0c\0\1\0\1\0\0\0\1\0\1x"
    strays = [bytes([data[0] ^ 1]) + data[1:], b"x" * 20] if behaviour == "stray reply first" and not over_tcp else []
    return [*strays, data + b"\0\0\0" * (behaviour == "trailing bytes")]


@asynccontextmanager
async def serving(machine: Machine) -> AsyncIterator[None]:
    """Run the machine's name servers in the present event loop."""
    loop = asyncio.get_running_loop()

    def on_datagram(server: socket.socket, address: str) -> None:
        wire, client = server.recvfrom(2_000)
        for reply in _replies(machine, address, wire, over_tcp=False):
            if address in machine.delays_s:
                stack.callback(loop.call_later(machine.delays_s[address], server.sendto, reply, client).cancel)
            else:
                server.sendto(reply, client)

    async def on_connection(address: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(EOFError, OSError, asyncio.CancelledError):
            while wire := await reader.readexactly(int.from_bytes(await reader.readexactly(2))):
                for reply in _replies(machine, address, wire, over_tcp=True):
                    writer.write(len(reply).to_bytes(2) + reply)
        writer.close()

    with ExitStack() as stack:
        for address, behaviour in machine.servers.items():
            if behaviour not in ("closed", "no TCP"):
                stack.callback((await asyncio.start_server(partial(on_connection, address), address, 53)).close)
            if behaviour not in ("closed", "only TCP"):
                family = socket.AF_INET6 if ":" in address else socket.AF_INET
                server = stack.enter_context(socket.socket(family, socket.SOCK_DGRAM))
                server.bind((address, 53))
                loop.add_reader(server, on_datagram, server, address)
                stack.callback(loop.remove_reader, server)
        yield
