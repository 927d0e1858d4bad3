"""Lists gale's parsers, each with the most expensive inputs that fit its limit on size.

`python -m tests.unit.worst_inputs PARSER FOLDER` runs each input of a parser in a child with limited memory, and prints
a line of JSON with its outcome. test_parser_limits.py compares those with the table.
"""

import asyncio
import json
import os
import resource
import ssl
import struct
import sys
import zlib
from collections.abc import Callable, Iterable
from contextlib import redirect_stderr, redirect_stdout, suppress
from hashlib import sha256
from itertools import chain, repeat
from pathlib import Path
from unittest.mock import patch

import click
import dns.message

from gale.cli.subcommands import import_config
from gale.cli.subcommands.ban_lists import read_bans
from gale.cli.subcommands.config_changes import toml_keys
from gale.codec.backup import unpack_backup
from gale.codec.changes import LOADED_MAGIC, decode_loaded
from gale.codec.snapshot import MAGIC
from gale.config import load_lb, load_node
from gale.config.reading import read_text
from gale.config.writing import with_values
from gale.core.config.check import Check
from gale.core.config.check_steps import pattern
from gale.core.config.keys import from_table
from gale.core.steps import at_once
from gale.errors import GaleError
from gale.kubernetes.api_server import KubeApi
from gale.kubernetes.kubeconfig import Kubeconfig
from gale.net import dns_client, joining
from gale.net.certificate_files import read_certificates
from gale.net.dialogue import compile_pattern
from gale.net.probe import probe
from gale.net.resolver import Resolver
from gale.node import load_balancers, wireguard
from gale.node.prepare.undo_log import UndoFile
from gale.rpc.management.configuration import requested_change
from gale.rpc.v1 import api_pb2, state_pb2

MIB = 1 << 20
MEMORY_MAX = 512 * MIB  # A parser may add this much address space to that of the loaded modules.
CPU_MAX_S = 60  # This only ends a parser that would run for hours. It is no test of speed.
ACCEPTED = "^accepted"
ENDS = "^accepted|CPU time|MiB of memory|no service|too many|import a part"  # It depends on the speed of the machine.
LB = '[public_interface]\nnet_interface_public = "eth0"\n'
NODE = '[load_balancer]\naddresses = ["127.0.0.1"]\n'
LISTEN = "listen a\n bind :80\n server a 10.0.0.1\n"
VIRTUAL = "virtual_server 10.0.0.9 80 {\n real_server 10.0.0.1 80 {\n }\n"
DEEP, LARGE, NAMES = "nested more than", "larger than", "different names"
CONTAINERS, VALUES = "more than 1000000 tables", "keys and values"

Content = Callable[[], str | bytes]


def filled(mebibytes: float, unit: str, head: str = "", tail: str = "") -> Content:
    """Repeat `unit` up to the size. Each "%d" in it becomes the number of the repetition."""

    def content() -> str:
        count = (int(mebibytes * MIB) - len((head + tail).encode())) // len(unit.replace("%d", "1234567").encode())
        return head + (numbered(unit, count) if "%d" in unit else unit * count) + tail

    return content


def numbered(unit: str, count: int) -> str:
    return "".join(unit.replace("%d", str(number)) for number in range(1, count + 1))


def doubling(first: str, step: str, count: int = 30) -> str:
    """Return definitions of which each refers to the previous one."""
    return first + "".join(step.replace("NEW", f"a{n + 1}").replace("OLD", f"a{n}") for n in range(count))


def nested(number: int, content: bytes) -> bytes:
    """Encode a field of a protobuf message."""
    return bytes([number << 3 | 2]) + state_pb2.SnapshotEntry(command=content).SerializeToString()[1:]


def record(path: str, count: int, content: bytes = b"") -> bytes:
    """Return a record of a snapshot in which the field at this dotted path is repeated."""
    descriptor, numbers = state_pb2.SnapshotRecord.DESCRIPTOR, []
    for name in path.split("."):
        numbers.append(descriptor.fields_by_name[name].number)
        descriptor = descriptor.fields_by_name[name].message_type
    body = (nested(numbers.pop(), content) + b"\0" * (not content)) * count
    for number in reversed(numbers):
        body = nested(number, body)
    return body


def backup(records: Iterable[bytes], origin: str = '{"time_ms":1,"load_balancer":"a","version":"0.6.0"}') -> bytes:
    compressor, crc = zlib.compressobj(1), zlib.crc32(MAGIC)
    content = bytearray(b"galebak\1" + origin.encode() + b"\n" + compressor.compress(MAGIC))
    for body in chain([record("head", 1)], records):
        length = struct.pack("<I", len(body))
        crc = zlib.crc32(length + body, crc)
        content += compressor.compress(length + struct.pack("<I", crc) + body)
    content += compressor.flush()
    return bytes(content + sha256(content).digest())


QUERY = dns.message.make_query("a.", "A", id=1)


def dns_reply(records: bytes, count: int) -> bytes:
    return struct.pack("!6H", 1, 0x8180, 1, count, 0, 0) + QUERY.to_wire()[12:] + records


def pointer_chains() -> bytes:
    """Return a reply in which each name leads through 8,000 compression pointers."""
    pointers = b"\xc0\x0c" + b"".join((0xC000 + 30 + 2 * n).to_bytes(2) for n in range(8_000))
    alias = pointers[-2:] + struct.pack("!HHIH", 5, 1, 1, 2) + pointers[-2:]
    return dns_reply(struct.pack("!xHHIH", 999, 1, 1, len(pointers)) + pointers + alias * 3_500, 3_501)


def kubeconfig(path: Path, user: object, port: int = 1) -> str:
    entries = {
        "context": {"cluster": "a", "user": "a"},
        "cluster": {"server": f"http://127.0.0.1:{port}"},
        "user": user,
    }
    lists = {f"{kind}s": [{"name": "a", kind: entry}] for kind, entry in entries.items()}
    path.with_name("kubeconfig").write_text(json.dumps({"current-context": "a", **lists}))
    return str(path.with_name("kubeconfig"))


def plugin_output(path: Path) -> None:
    plugin = {"apiVersion": "client.authentication.k8s.io/v1", "command": "cat", "args": [str(path)]}
    asyncio.run(Kubeconfig(kubeconfig(path, {"exec": plugin})).credentials())


def served(client: Callable) -> Callable[[Path], None]:
    """Return a parser that gets the file from a server on the loopback interface."""

    async def run(path: Path) -> None:
        async def send(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with suppress(OSError, asyncio.CancelledError), path.open("rb") as file:
                await reader.read(MIB)
                while piece := file.read(MIB):
                    writer.write(piece)
                    await writer.drain()
            writer.close()

        server = await asyncio.start_server(send, "127.0.0.1", 0)
        await client(server.sockets[0].getsockname()[1], path)

    return lambda path: asyncio.run(run(path))


def checked(**keys: object) -> Callable[[Path], None]:
    async def client(port: int, _: Path) -> None:
        if problem := (await probe(from_table(Check, keys).on(port), CPU_MAX_S)).problem:
            raise ValueError(problem)

    return served(client)


async def list_kubernetes(port: int, path: Path) -> None:
    await (await KubeApi.open(kubeconfig(path, {}, port))).list_all()


async def watch_kubernetes(port: int, path: Path) -> None:
    api = await KubeApi.open(kubeconfig(path, {}, port))
    api._versions["nodes"] = "1"
    await api.watch("nodes", lambda: None)


def imported(kind: str, cpu_s: int = 3) -> Callable[[Path], None]:
    """Return an importer that looks up no names, and that runs out of CPU time sooner than usual."""

    def run(path: Path) -> None:
        log = path.with_name(".log")
        with (
            log.open("w") as output,
            redirect_stdout(output),
            redirect_stderr(output),
            patch.multiple(import_config, _address_of=lambda *_, **__: None, CPU_MAX_S=cpu_s),
            suppress(SystemExit),
        ):
            import_config.import_.main(
                [str(path), "--from", kind, "--interface", "eth0", "--hide-clients"], standalone_mode=False
            )
            return
        raise ValueError(log.read_bytes()[-500:].decode(errors="replace").splitlines()[-1])

    return run


def resolver_file(variable: str) -> Callable[[Path], None]:
    def run(path: Path) -> None:
        resolver = Resolver({"GALE_HOSTS": os.devnull, "GALE_RESOLV_CONF": os.devnull, variable: str(path)})
        resolver._listed("a")
        if resolver._unreadable:
            raise ValueError(resolver._unreadable[0])

    return run


def edit_node_toml(path: Path) -> None:
    load_node(path)
    with_values(read_text(path), {("load_balancer", "addresses"): ["127.0.0.2"]})


def undo_log(path: Path) -> None:
    log = UndoFile(path.parent)
    path.rename(log._path)
    log.read()


def json_inputs(mebibytes: float, head: str, end: str = "") -> dict[str, tuple[Content, str]]:
    return {
        "deep": (filled(mebibytes, "[", head, end), DEEP),
        "many arrays just within the depth": (
            filled(mebibytes, "[" * 28 + "]" * 28 + ",", f"{head}[", end),
            CONTAINERS,
        ),
        "many values": (filled(mebibytes, "1,", f"{head}[", end), VALUES),
        "the most tables": (lambda: f"{head}[" + '{"":{}},' * 499_000 + f"1]{end}", "^refused"),
    }


def service_with(line: str) -> Content:
    """Return a file with one long line in a service. `line` has the form "repeated part|beginning|end"."""
    return lambda: f"{LB}[[service]]\nname='a'\nport=80\n" + filled(7.9, *line.split("|"))()


OK = "HTTP/1.1 200 OK\r\n"
BAN = {
    "network": "fd00::%x",
    "since": "2026-01-01T00:00:00Z",
    "until": "null",
    "who": "a",
    "why": "[" * 200,
    "owner": "b",
}


def full_ban_list(entry: str, separator: str) -> str:
    return separator.join(entry.replace("%x", f"{n >> 8:x}:{n & 255:x}") for n in range(100_000))


PARSERS: dict[str, tuple[Callable[[Path], object], dict[str, tuple[Content, str]]]] = {
    "lb.toml": (
        load_lb,
        {
            "too large": (filled(9, "#"), LARGE),
            "long dotted keys": (filled(8, "k%d" + ".a" * 900 + "=1\n"), DEEP),
            "long quoted keys": (filled(8, "k%d" + ' . "\\""' * 900 + "=1\n"), DEEP),
            "keys just within the depth": (filled(8, "k%d" + ".a" * 15 + "=1\n"), NAMES),
            "headers just within the depth": (filled(8, "[k%d" + ".a" * 14 + "]\n"), NAMES),
            "the same keys in many tables": (filled(8, "[t%d]\n" + numbered("k%d.a=[]\n", 999)), NAMES),
            "the same keys in one array": (filled(8, "[[t]]\na" + ".a" * 13 + "=1\n"), CONTAINERS),
            "the most tables": (lambda: ("[[t]]\na" + ".a" * 13 + "=1\n") * 66_000, "unknown key"),
            "arrays just within the depth": (filled(8, "[" * 14 + "]" * 14 + ",", "a=[", "]"), CONTAINERS),
            "deep inline tables": (filled(8, "{a=", "a="), DEEP),
            "many keys": (filled(8, "k%d=1\n"), "unknown key"),
            "many values": (filled(8, "1,", "a=[", "]"), VALUES),
            "a long number": (filled(8, "1", "a=1."), "characters"),
            "a long key": (filled(8, "port", '"', '"=1'), "unknown key"),
            "a long key of a service": (service_with('port|"|"=1'), "unknown key"),
            "many escapes": (filled(8, '\\"', 'a="'), "not TOML"),
            "many port ranges": (filled(8, '"1-30000",', f"{LB}[[service]]\nname='a'\nports=[", "]"), "^refused"),
            "many services with ranges": (
                lambda: LB + numbered("[[service]]\nname='a%d'\nports=['10000-40000']\n", 4_000),
                "^refused",
            ),
            "many services": (filled(8, "[[service]]\nname='a%d'\nport=1\n", LB), "^refused"),
            "many networks": (service_with("'::1',|allow=[|]"), "^refused"),
            "a long host name": (service_with("a.|nodes=['|']"), "^refused"),
            "a long server name": (service_with("a.|server_names=['|']"), "^refused"),
            "a long query": (service_with("a.|check={protocol='dns',query='|'}"), "^refused"),
            "long hexadecimal data": (service_with("00|check={tcp=1,steps=[{send_hex='|'}]}"), "^refused"),
            "a long URL": (service_with("/?|check={http='|'}"), ACCEPTED),
            "a long Host header": (service_with("a.|check={http='/',host='|.'}"), "host"),
            "a long list of statuses": (service_with("200,|check={http='/',status='|'}"), "status"),
            "the most services": (
                lambda: (
                    LB + numbered("[[service]] # [[\nname='a%d'\nport=%d\ncheck.http='/'\nnodes=['10.0.0.1']\n", 4_096)
                ),
                ACCEPTED,
            ),
        },
    ),
    "node.toml with tomlkit": (
        edit_node_toml,
        {
            "long dotted keys": (filled(8, "k%d" + ".a" * 900 + "=1\n"), DEEP),
            "many comments": (filled(8, "#\n", NODE), "to edit"),
            "the most comments": (filled(1 / 4, "#\n", NODE), ACCEPTED),
        },
    ),
    "TOML in an argument": (
        lambda path: toml_keys(None, None, (path.read_text(),)),
        {
            "deep": (filled(1 / 8, "{a=", "check="), "write e.g."),
            "long dotted keys": (filled(1 / 8, "k%d" + ".a" * 900 + "=1\n", "check={}\n"), "write e.g."),
        },
    ),
    "JSON in the API": (
        lambda path: requested_change(api_pb2.ApplyConfigRequest(tables=path.read_text())),
        json_inputs(8, '{"service":', "}"),
    ),
    "the join port's reply": (
        served(lambda port, _: joining.ask(f"127.0.0.1:{port}", None, joining.AuthorityRequest())),
        {
            "too large": (filled(17, " "), "does not answer like"),
            **json_inputs(16, '{"shared":{"a":', "\n"),
        },
    ),
    "WireGuard keys": (
        wireguard._read,
        {"too large": (filled(2, " "), LARGE), "deep": (filled(1, "[", '{"a":'), DEEP)},
    ),
    "remembered load balancers": (
        lambda path: load_balancers.LoadBalancerList(
            configured=(), directory=path.rename(path.with_name(load_balancers.FILE)).parent
        ),
        {
            "too large": (filled(2, " "), ACCEPTED),
            "deep": (filled(1, "[", '{"a":'), ACCEPTED),
        },
    ),
    "copy of lb.toml": (
        lambda path: decode_loaded(path.read_bytes()),
        {"zeros": (lambda: LOADED_MAGIC + bytes(127 * MIB), "damaged")},
    ),
    "undo log": (undo_log, {"too large": (filled(17, " "), LARGE), **json_inputs(16, '{"a":')}),
    "ban list": (
        read_bans,
        {
            "too large": (filled(49, " "), LARGE),
            **json_inputs(48, '{"bans":'),
            "many empty bans": (lambda: '{"bans":[' + "{}," * 999_000 + "{}]}", "the limit is"),
            "many lines": (filled(48, "::\n"), "lines"),
            "many comments": (filled(48, "#\n"), "lines"),
            "the most rows": (lambda: "::1  2026-01-01  aa  bb  cc  dd\n" * 999_000, "the limit is"),
            "many columns": (filled(48, "\taa", "::1\t2026-01-01"), "line 1"),
            "a long network": (filled(48, "11:"), "line 1"),
            "deep YAML": (filled(48, "[", "bans: "), DEEP),
            "many YAML values": (filled(48, "aa,", "bans: ["), VALUES),
            "many YAML anchors": (filled(48, "&a%d {a: b},", "bans: ["), CONTAINERS),
            "full as JSON": (lambda: '{"bans":[' + full_ban_list(json.dumps(BAN, indent=2), ",\n") + "]}", ACCEPTED),
            "full as YAML": (lambda: "bans:\n" + full_ban_list(f"- {BAN}", "\n"), ACCEPTED),
        },
    ),
    "kubeconfig": (
        lambda path: Kubeconfig(str(path)),
        {
            "too large": (filled(2, " "), LARGE),
            "deep": (filled(1, "["), DEEP),
            "deep by aliases": (lambda: doubling("- &a0 []\n", "- &NEW [*OLD]\n", 5_000), DEEP),
            "merges": (lambda: doubling("- &a0 {a: 1}\n", "- &NEW {<<: [*OLD, *OLD, *OLD]}\n"), VALUES),
            "a circle": (lambda: "&a {a: *a}", "not a kubeconfig"),
            "many values": (filled(1, "a,", "[", "]"), VALUES),
            "the most values": (lambda: "[" + "{}," * 199_000 + "]", "current-context"),
            "a number in base 60": (filled(1, ":1", "1"), "colons"),
        },
    ),
    "kubeconfig's plugin": (
        plugin_output,
        {"too large": (filled(9, " "), "more than 1 MiB"), "deep": (filled(1, "["), "no ExecCredential")},
    ),
    "Kubernetes list": (
        served(list_kubernetes),
        {
            "too large": (filled(129, " ", f"{OK}\r\n"), LARGE),
            **json_inputs(32, f'{OK}\r\n{{"items":'),
        },
    ),
    "Kubernetes watch": (
        served(watch_kubernetes),
        {
            "too large": (filled(129, " ", f"{OK}\r\n"), LARGE),
            **json_inputs(32, f'{OK}\r\n{{"object":', "\n"),
        },
    ),
    "backup": (
        lambda path: at_once(unpack_backup(path.read_bytes())),
        {
            "a large header": (lambda: backup((), filled(47, "[],", "[")()), "its header"),
            "a deep header": (lambda: backup((), "[" * MIB), "its header"),
            "compressed zeros": (lambda: backup(repeat(record("table.service", 1, bytes(15 * MIB)), 20)), "MiB"),
            "a record of empty nodes": (lambda: backup([record("nodes.nodes", 8_000_000)]), "memory"),
            "records of empty events": (
                lambda: backup(repeat(record("transitions.transitions", 5_000), 20_000)),
                "memory",
            ),
            "a million events": (lambda: backup(repeat(record("transitions.transitions", 5_000), 200)), "cut off"),
            "many small records": (lambda: backup(repeat(record("configuration", 1), 3_000_000)), "memory"),
        },
    ),
    "PEM": (
        read_certificates,
        {
            "too large": (filled(2, " "), LARGE),
            "no end": (filled(1, "-a", "-----BEGIN CERTIFICATE-----"), "not a certificate"),
            "many beginnings": (filled(1, "-----BEGIN A-----\n"), "not a certificate"),
            "deep ASN.1": (lambda: ssl.DER_cert_to_PEM_cert(b"\x30\x80" * 300_000), "not a certificate"),
        },
    ),
    "hosts": (
        resolver_file("GALE_HOSTS"),
        {
            "too large": (filled(65, " "), LARGE),
            "many names": (filled(64, ":: b%d c%d d%d e%d\n"), ACCEPTED),
            "one name on many lines": (filled(64, ":: a\n"), ACCEPTED),
            "one line": (filled(64, " a", "::"), ACCEPTED),
        },
    ),
    "resolv.conf": (
        resolver_file("GALE_RESOLV_CONF"),
        {
            "too large": (filled(2, " "), LARGE),
            "many servers": (filled(1, "nameserver x\n"), ACCEPTED),
            "a long server": (filled(1, "ü", "nameserver "), ACCEPTED),
            "many options": (filled(1, " a", "options"), ACCEPTED),
        },
    ),
    "regular expression": (
        lambda path: compile_pattern(pattern(path.read_text())).search(b"a" * 65_536),
        {
            "too large": (filled(8, "("), "256 characters"),
            "deep": (lambda: "(" * 127 + "a" + ")" * 127, ACCEPTED),
            "repetitions": (lambda: "(" * 30 + "a" + "){999}" * 30, "repetitions"),
            "backtracking": (lambda: "((a*)*)*b", ACCEPTED),
        },
    ),
    "DNS reply": (
        lambda path: dns_client._parse_reply(QUERY, path.read_bytes()),
        {
            "pointer chains": (pointer_chains, ACCEPTED),
            "a pointer to itself": (lambda: dns_reply(b"\xc0\x13" * 32_000, 65_535), ACCEPTED),
            "many addresses": (
                lambda: dns_reply(b"".join(struct.pack("!3HIHI", 0xC00C, 1, 1, 1, 4, n) for n in range(4_000)), 4_000),
                ACCEPTED,
            ),
        },
    ),
    "HTTP answer": (
        checked(http="/", body="up"),
        {
            "a long line": (filled(64, "a"), "without an end"),
            "many headers": (filled(64, "a: b\r\n", OK), "not an HTTP answer"),
            "many interim answers": (filled(64, "HTTP/1.1 100 a\r\n\r\n"), "interim"),
            "a long interim answer": (filled(64, "a\n", "HTTP/1.1 100 a\r\n"), "interim"),
            "many chunks": (filled(64, "1\r\na\r\n", f"{OK}Transfer-Encoding: chunked\r\n\r\n"), "longer than"),
        },
    ),
    "answer to a step": (checked(protocol="redis"), {"too large": (filled(64, "a"), "longer than")}),
    "haproxy.cfg": (
        imported("haproxy"),
        {
            "too large": (filled(5, "\n"), LARGE),
            "many lines": (filled(4, "a\n", LISTEN), ENDS),
            "many sections": (lambda: numbered("listen a%d\n", 199_000), "^refused"),
            "deep conditions": (lambda: ".if a\n" * 9_000, "no service"),
            "doubling variables": (
                lambda: doubling("global\nsetenv a0 a\n", 'setenv NEW "${OLD}${OLD}"\n'),
                "variables",
            ),
            "unclosed variables": (filled(4, '"' + "${a-" * 4_000 + "\n", LISTEN), ENDS),
            "port ranges": (lambda: LISTEN + " bind :1-30000\n" * 190_000, ENDS),
            "port ranges in one line": (filled(4, " bind :1" + ",:1-30000" * 1_500 + "\n", LISTEN), ENDS),
            "sections with port ranges": (
                lambda: numbered("listen a%d\n bind :1-30000\n server a 10.0.0.1\n", 60_000),
                ENDS,
            ),
            "port ranges with rules": (
                lambda: LISTEN + " bind :1-30000\n" * 999 + numbered(" use_backend a if { dst_port %d }\n", 9_000),
                ENDS,
            ),
            "templates": (filled(4, " server-template a%d 1-999999999 10.0.0.1\n", LISTEN), ENDS),
            "inherited defaults": (
                lambda: (
                    "defaults\n"
                    + " default-server check\n" * 50_000
                    + numbered("listen a%d\n bind :%d\n server a 10.0.0.1\n", 30_000)
                ),
                ENDS,
            ),
            "a shared backend": (
                lambda: (
                    "backend b\n"
                    + numbered(" server a%d 10.0.0.1:%d\n", 50_000)
                    + numbered("frontend a%d\n bind :%d\n default_backend b\n", 30_000)
                ),
                ENDS,
            ),
            "a file that lists itself": (
                lambda: LISTEN + " tcp-request connection reject if { src -f input }\n" * 50_000,
                ENDS,
            ),
        },
    ),
    "haproxy.cfg with the usual CPU time": (
        imported("haproxy", import_config.CPU_MAX_S),
        {
            "a long check for each server": (
                lambda: (
                    f"backend b\n option httpchk GET /{'a' * 12_000}\n"
                    + numbered(" server s%d 10.0.0.%d:80 check port %d\n", 200)
                    + numbered("frontend a%d\n bind :%d\n default_backend b\n", 150)
                ),
                "would be larger",
            ),
            "chained defaults": (
                lambda: doubling("defaults a0\n", "defaults NEW from OLD\n log global\n", 20_000) + LISTEN,
                "MiB of memory",
            ),
        },
    ),
    "keepalived.conf": (
        imported("keepalived"),
        {
            "deep": (lambda: "a {\n" * 99_000, DEEP),
            "many blocks just within the depth": (filled(4, ("a{" * 15 + "}" * 15) * 300 + "\n"), "^refused"),
            "it includes itself": (lambda: "include input\n" * 100, "include each other"),
            "many includes": (lambda: "include none*\n" * 199_000, "^refused"),
            "wildcards through parents": (lambda: "include " + "*/../" * 40 + "none\n", "^refused"),
            "doubling parameters": (lambda: doubling("$a0=a\n", "$NEW=${OLD}${OLD}\n") + "$a30\n", "refer to itself"),
            "sequences": (lambda: "~SEQ(a, 999999999) b\n" * 9_999, "no service"),
            "address ranges": (
                lambda: (
                    "virtual_server_group a {\n"
                    + numbered("fd00::1-7000 %d\n", 50_000)
                    + "}\n"
                    + "virtual_server group a {\n}\n" * 50_000
                ),
                ENDS,
            ),
            "many servers": (lambda: (VIRTUAL + "}\n") * 49_000, ENDS),
            "many instances": (
                lambda: numbered(
                    "vrrp_instance a%d {\nvirtual_ipaddress { fd00::%d }\n}\nvrrp_sync_group g%d { group { a%d } }\n",
                    30_000,
                ),
                ENDS,
            ),
            "unclosed quotes": (
                filled(4, 'notify "' + '\\"' * 8_000 + "\n", "vrrp_instance a {\nvirtual_ipaddress { 10.0.0.9 }\n"),
                ENDS,
            ),
        },
    ),
    "ipvsadm": (
        imported("ipvsadm"),
        {
            "many services": (lambda: numbered("-A -t 10.0.0.9:%d\n-a -t 10.0.0.9:%d -r 10.0.0.1 -m\n", 65_000), ENDS),
            "many servers": (
                lambda: "-A -t 10.0.0.9:1\n" + numbered("-a -t 10.0.0.9:1 -r 10.0.0.1:%d -m\n", 65_000),
                ENDS,
            ),
            "quotes": (filled(4, "'' " * 5_000 + "\n"), "^refused"),
        },
    ),
}
"""Each input comes with a pattern for its outcome, which is "accepted", or "refused: " and the message."""


def outcome_of(parser: Callable[[Path], object], path: Path) -> str:
    limit = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize() + MEMORY_MAX
    for kind, value in ((resource.RLIMIT_AS, limit), (resource.RLIMIT_CPU, CPU_MAX_S), (resource.RLIMIT_CORE, 0)):
        resource.setrlimit(kind, (value, value))
    try:
        parser(path)
    except (GaleError, ValueError, click.BadParameter) as error:
        return f"refused: {error}"
    return "accepted"


def in_child(work: Callable[[], object]) -> resource.struct_rusage:
    if not (child := os.fork()):
        try:
            work()
        except BaseException:
            sys.excepthook(*sys.exc_info())
        os._exit(0)
    return os.wait4(child, 0)[2]


def try_input(parser: Callable[[Path], object], content: Content, folder: Path) -> dict[str, object]:
    path, result = folder / "input", folder / ".outcome"
    for name in "ab":  # Wildcards need something to match.
        (folder / name).mkdir(exist_ok=True)
    result.write_text("crashed")
    in_child(lambda: path.write_bytes(data.encode() if isinstance(data := content(), str) else data))
    assert path.exists()
    usage = in_child(lambda: result.write_text(outcome_of(parser, path)))
    path.unlink(missing_ok=True)
    cost = {"cpu_s": round(usage.ru_utime + usage.ru_stime, 1), "resident_mib": usage.ru_maxrss >> 10}
    return {**cost, "outcome": result.read_text()[:2_000]}


if __name__ == "__main__":
    chosen, inputs = PARSERS[sys.argv[1]]
    for title, (make, _) in inputs.items():
        with redirect_stdout(sys.stderr):
            report = try_input(chosen, make, Path(sys.argv[2]))
        click.echo(json.dumps({"input": title, **report}))
