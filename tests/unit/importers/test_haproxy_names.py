"""Tests that HAProxy's rules by TLS server name become `server_names`, and that every difference is reported."""

import asyncio
import socket
from collections.abc import Sequence
from contextlib import AsyncExitStack, closing, suppress
from functools import partial
from pathlib import Path
from random import Random

import pytest

from gale.core.config.server_names import patterns_for
from gale.core.config.service import Service
from gale.importers.model import Effect
from gale.importers.plan import ImportPlan
from tests.support import haproxy
from tests.support.client_hello import client_hello
from tests.support.timeouts import WAIT_S
from tests.unit.importing import loaded, lost, members, planned

WAITS = "tcp-request inspect-delay 5s\n tcp-request content accept if { req.ssl_hello_type 1 }"
BACKENDS = "".join(
    f"backend {name}\n server {name} 10.0.0.{number}:443 check\n" for number, name in enumerate("abc", 1)
)


def imported(rules: str, more: str = "", **files: str) -> ImportPlan:
    result = planned("haproxy", f"frontend tls\n bind 192.0.2.1:443\n {WAITS}\n {rules}\n{BACKENDS}{more}", **files)
    if result.services:
        assert len(loaded(result).shared.services) == len(result.services)
    return result


def server_for(services: Sequence[Service], name: str) -> str:
    """Return the first server of the service that gale chooses for a name, or an empty string for a refusal."""
    by_name = {entry: service for service in services for entry in service.server_names or ("",)}
    service = next((by_name[entry] for entry in (*patterns_for(name), "") if entry in by_name), None)
    return service.nodes[0].node if service and not service.deny else ""


def advice(result: ImportPlan, effect: Effect = Effect.DIFFERS) -> str:
    return "\n".join(f"{note.text}: {note.advice}" for note in result.notes if note.effect is effect)


@pytest.mark.parametrize(
    ("rules", "expected"),
    [
        (
            "use_backend a if { req.ssl_sni -i A.example }\n use_backend b if { req_ssl_sni -m end .example }\n"
            " default_backend c",
            {"a": ("a.example",), "b": ("*.example",), "c": ()},
        ),
        (  # The wildcard comes first, so HAProxy never reaches the second rule.
            "use_backend b if { req.ssl_sni -m end .example }\n use_backend a if { req.ssl_sni a.example a.test }",
            {"a": ("a.test",), "b": ("*.example",)},
        ),
        (
            "acl x req.ssl_sni -i x.test\n acl x req.ssl_sni -i -f names\n use_backend a if x",
            {"a": ("one.test", "two.test", "x.test")},
        ),
        (
            "use_backend %[req.ssl_sni,lower,map(routes,c)]",
            {"a": ("one.test",), "b": ("two.test",), "c": ()},
        ),
        (  # A computed name that no backend has leads to the default, and not to the next rule.
            "use_backend %[req.ssl_sni,map(routes)]\n use_backend b if { req.ssl_sni three.test }\n default_backend c",
            {"a": ("one.test",), "b": ("two.test",), "c": ()},
        ),
        ("use_backend %[req.ssl_sni,lower]", {"a": ("a",), "b": ("b",), "c": ("c",)}),
        ("use_backend a if { req.ssl_sni a.test }\n default_backend a", {"a": ()}),
    ],
)
def test_rules_become_names(rules: str, expected: dict[str, tuple[str, ...]]) -> None:
    result = imported(rules, names="# two\none.test\n  two.test\n", routes="one.test a\ntwo.test b\none.test b\n")
    assert {service.nodes[0].node: service.server_names for service in result.services} == expected
    assert not any("frontend" in note.text or "if" in note.text.split() for note in result.notes)


def test_a_name_that_haproxy_refuses_does_not_fall_to_a_wildcard() -> None:
    result = imported("use_backend a if { req.ssl_sni -m end .test } !{ req.ssl_sni admin.test }")
    assert [server_for(result.services, name) for name in ("www.test", "admin.test")] == ["a", ""]


def test_a_name_can_have_an_access_list_of_its_own() -> None:
    text = (
        "frontend tls\n bind :443\n tcp-request inspect-delay 5s\n"
        " tcp-request content reject if { req.ssl_sni admin.test } !{ src 10.0.0.0/8 }\n default_backend a\n"
    )
    rest, admin = planned("haproxy", text + BACKENDS).services
    assert (rest.server_names, rest.allow, admin.server_names, admin.allow) == (
        (),
        (),
        ("admin.test",),
        ("10.0.0.0/8",),
    )


def test_use_server_chooses_a_server_and_falls_back_to_the_others() -> None:
    result = planned(
        "haproxy",
        f"listen tls\n bind :443\n {WAITS}\n use-server www if {{ req.ssl_sni -i www.test }}\n"
        " use-server mail if { req.ssl_sni -i mail.test }\n server www 10.0.0.1:443 weight 0 check\n"
        " server mail 10.0.0.2:443 weight 0\n server rest 10.0.0.3:443 check",
    )
    assert [service.server_names for service in result.services] == [(), ("www.test",), ("mail.test",)]
    assert members(result) == [["rest"], ["www", "rest backup"], ["mail"]]
    assert not lost(result)


@pytest.mark.parametrize(
    ("rules", "words"),
    [
        ("use_backend a if { req.ssl_sni -m end a.test }", "not names that end in the same letters"),
        ("use_backend a if { req.ssl_sni -m dom a.test }", "not names that only contain it"),
        ("use_backend a if { req.ssl_sni a.test *.a.test }", "*.a.test is left out: HAProxy compares it literally"),
        ("use_backend a if { req.ssl_sni a.test B.test }", "B.test is left out"),
        ("use_backend a if { req.ssl_sni a.test }\n default_backend b", "a server that speaks first gets none"),
        (
            "use_backend a if { req.ssl_sni a.test }\n use_backend b if !{ req.ssl_hello_type 1 }\n default_backend c",
            "clients that do not speak TLS: gale treats all clients alike that match no server name, and sends them to"
            " backend c",
        ),
    ],
)
def test_differences_are_reported(rules: str, words: str) -> None:
    assert words in advice(imported(rules))


def test_a_frontend_that_does_not_wait_is_reported() -> None:
    result = planned("haproxy", f"frontend tls\n bind :443\n use_backend a if {{ req.ssl_sni a.test }}\n{BACKENDS}")
    assert "gale always waits for it" in advice(result)


@pytest.mark.parametrize(
    ("test", "words"),
    [
        ("req.ssl_sni -m beg www", "gale matches whole server names"),
        ("req.ssl_sni -m reg ^www", "gale matches whole server names"),
        ("req.ssl_sni,word(1,.) www", "or with one of lower, map"),
        ("req.ssl_sni -f missing", "missing is not on this machine"),
        ("req.ssl_alpn h2", "gale can test only addresses, ports and TLS server names"),
    ],
)
def test_a_rule_that_gale_cannot_follow_loses_the_clients_that_reach_it(test: str, words: str) -> None:
    result = imported(
        f"use_backend a if {{ req.ssl_sni a.test }}\n use_backend b if {{ {test} }}\n"
        " use_backend c if { req.ssl_sni c.test }"
    )
    assert [service.server_names for service in result.services] == [("a.test",)]
    assert words in advice(result, Effect.LOST)
    assert "server name c.test: " in advice(result, Effect.LOST)


def test_names_whose_backend_is_lost_are_named() -> None:
    more = "backend local\n server terminate abns@https\n"
    result = imported("use_backend local if { req.ssl_sni www.test }\n default_backend a", more)
    assert "server name www.test: it has no server that gale can use; until a service" in advice(result, Effect.LOST)


@pytest.mark.thorough("its input is large")
def test_thousands_of_rules_and_map_entries_are_imported() -> None:
    rules = "".join(
        f"use_backend {'ab'[number % 2]} if {{ req.ssl_sni -i {number}.test }}\n " for number in range(1_000)
    )
    routes = "".join(f"{number}.example {'abc'[number % 3]}\n" for number in range(3_000))
    result = imported(rules + "use_backend %[req.ssl_sni,lower,map(routes)]", routes=routes)
    assert [len(service.server_names) for service in result.services] == [1_500, 1_500, 1_000]


NAMES = ("x.test", "y.test", "a.x.test", "b.x.test", "c.a.x.test", "a.y.test")
ROUTES = ".a.x.test a\n.test b\n.x.test c\n"


def random_rules(rng: Random, routes: Path) -> str:
    def test() -> str:
        names = rng.sample(NAMES, rng.randrange(1, 3))
        return rng.choice((f"req.ssl_sni -i {' '.join(names).upper()}", f"req_ssl_sni -m end .{' .'.join(names)}"))

    def condition() -> str:
        terms = (rng.choice(("", "", "!")) + rng.choice(("one", "two", f"{{ {test()} }}")) for _ in range(2))
        return f"{rng.choice(('if', 'if', 'unless'))} {rng.choice((' ', ' or ')).join(terms)}"

    lines = [f"acl {name} {test()}" for name in ("one", "one", "two")]
    lines += ["tcp-request inspect-delay 50s", *rng.choice(([], [f"tcp-request content reject {condition()}"]))]
    lines.append("tcp-request content accept if { req.ssl_hello_type 1 }")
    backends = (*"abcabc", f"%[req.ssl_sni,lower,map_end({routes})]")
    lines += (f"use_backend {rng.choice(backends)} {rng.choice((condition(), f'if {{ {test()} }}'))}" for _ in range(4))
    return "\n ".join((*lines, rng.choice(("", "default_backend c"))))


@pytest.mark.thorough("starts HAProxy")
@haproxy.NEEDS_HAPROXY
async def test_every_name_reaches_the_same_server_as_through_haproxy(tmp_path: Path) -> None:
    async def greet(name: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):
            await reader.read(1 << 16)
            writer.write(name.encode())

    async def reached(front: socket.socket, hello: bytes) -> str:
        with suppress(ConnectionError):
            reader, writer = await asyncio.open_connection(*front.getsockname())
            with closing(writer):
                writer.write(hello)
                return (await asyncio.wait_for(reader.read(1), WAIT_S)).decode()
        return ""

    routes = tmp_path / "routes"
    routes.write_text(ROUTES)
    hellos = {name: client_hello(name) for name in (*NAMES, *(f"z.{name}" for name in NAMES), "z.test", "z.org")}
    all_rules = [random_rules(Random(seed), routes) for seed in range(40)]
    async with AsyncExitStack() as stack:
        fronts = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in all_rules]
        text = "".join(
            f"frontend f{front.fileno()}\n bind fd@{front.fileno()}\n {rules}\n"
            for front, rules in zip(fronts, all_rules, strict=True)
        )
        for name in "abc":
            server = await stack.enter_async_context(await asyncio.start_server(partial(greet, name), "127.0.0.1", 0))
            text += f"backend {name}\n server {name} 127.0.0.1:{server.sockets[0].getsockname()[1]}\n"
        descriptors = [front.fileno() for front in fronts]
        connections = str(max(descriptors))  # HAProxy sizes its table of descriptors by this limit.
        stack.enter_context(haproxy.running(tmp_path, text, "-q", "-n", connections, pass_fds=descriptors))
        for front, rules in zip(fronts, all_rules, strict=True):
            local = rules.replace(str(routes), "routes")
            services = planned("haproxy", f"frontend tls\n bind :443\n {local}\n{BACKENDS}", routes=ROUTES).services
            by_haproxy = {name: await reached(front, hello) for name, hello in hellos.items()}
            by_gale = {name: server_for(services, name) for name in hellos}
            assert by_gale == by_haproxy, rules
