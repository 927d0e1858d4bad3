"""Compares gale's resolver with the C library's, on generated machines with real name servers."""

import asyncio
import os
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import TypeVar

import pytest

import gale.net.dns_client  # noqa: F401 - It is imported before /etc is hidden.
from gale.core.dns.tracking import Reply
from gale.core.services.service import ip_version
from gale.net.resolver import HOSTS_TTL_S, Resolver
from tests.packet.name_servers import TTL_S, Machine, enter, generate, serving

T = TypeVar("T")
DATABASES = {(4,): "ahostsv4", (6,): "ahostsv6", (4, 6): "ahosts"}
PLAIN = Machine("db", b"nameserver 127.0.0.2\nsearch a.test\n", {"127.0.0.2": "ordinary"}, {"db.a.test": "alias"})


def run_on(machine: Machine, folder: Path, work: Callable[[], Awaitable[T]]) -> T:
    async def serve_and_work() -> T:
        enter(machine, folder)
        async with serving(machine):
            return await work()

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(asyncio.run, serve_and_work()).result()


def look_up(machine: Machine, folder: Path) -> Reply:
    return run_on(machine, folder / "etc", lambda: Resolver(machine.environment).look_up(machine.name, [4]))


def compare(seed: int, folder: Path) -> tuple[set[str], set[str]]:
    """Return the addresses that getent finds, and those that gale finds."""
    machine, versions = generate(seed), list(DATABASES)[seed % 3]
    if b"no-aaaa" in (machine.resolv_conf or b""):  # gale asks for AAAA records whenever a service needs them.
        versions = (4,)

    async def ask_both() -> tuple[set[str], set[str]]:
        command = "getent", DATABASES[versions], machine.name
        environment = {"PATH": os.environ["PATH"], **machine.environment}
        getent = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE, env=environment)
        reply = await Resolver(machine.environment).look_up(machine.name, versions)
        lines = (await getent.communicate())[0].decode().splitlines()
        printed = {line.split()[0].removeprefix("::ffff:") for line in lines}
        return {address for address in printed if ip_version(address) in versions}, set(reply.addresses)

    expected, found = run_on(machine, folder / str(seed), ask_both)
    if versions == (4, 6) and "drops AAAA" in machine.servers.values():
        # Over TCP, the C library settles for such a server's A records. gale gets the same name's AAAA records from
        # the next server, which is no fault.
        found -= {address.replace("10.9.", "fd09:").replace(".", "::") for address in expected} - expected
    return expected, found


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(250), marks=pytest.mark.thorough("waits for silent name servers")),
        pytest.param(range(250, 2_000), marks=pytest.mark.release("it takes minutes")),
    ],
    ids=["some", "many"],
)
@pytest.mark.timeout(900)
def test_every_name_that_getent_resolves_gets_the_same_addresses(seeds: range, tmp_path: Path) -> None:
    with ThreadPoolExecutor(12) as threads:
        results = dict(zip(seeds, threads.map(lambda seed: compare(seed, tmp_path), seeds), strict=True))
    resolved = {seed: result for seed, result in results.items() if result[0]}
    assert len(resolved) > len(seeds) / 3
    for seed, (expected, found) in resolved.items():
        if found != expected:  # On a busy machine, either side may have run into a timeout.
            expected, found = compare(seed, tmp_path)
        assert found == expected or not expected, f"seed {seed}: {generate(seed)}"


def test_the_ttl_is_the_shortest_of_the_aliases_and_the_addresses(tmp_path: Path) -> None:
    assert look_up(PLAIN, tmp_path) == Reply(("10.9.1.1",), TTL_S)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_files_from_windows_work(encoding: str, tmp_path: Path) -> None:
    resolv_conf = "nameserver 127.0.0.2\r\nsearch a.test\r\n".encode(encoding)
    assert look_up(replace(PLAIN, resolv_conf=resolv_conf), tmp_path).addresses == ("10.9.1.1",)


@pytest.mark.parametrize(
    ("records", "reply"), [("A", Reply(("10.9.1.1",), TTL_S)), ("NXDOMAIN", Reply(("127.0.1.1",), HOSTS_TTL_S))]
)
def test_dns_is_asked_for_a_name_that_the_hosts_file_has_on_loopback(
    records: str, reply: Reply, tmp_path: Path
) -> None:
    assert look_up(replace(PLAIN, hosts=b"127.0.1.1 db\n", zone={"db.a.test": records}), tmp_path) == reply


def test_a_failing_search_domain_is_not_taken_for_a_removed_name(tmp_path: Path) -> None:
    reply = look_up(replace(PLAIN, zone={"db.a.test": "SERVFAIL"}), tmp_path)
    assert reply == Reply(error="all DNS servers fail (127.0.0.2: SERVFAIL)")


def test_a_missing_file_is_named(tmp_path: Path) -> None:
    assert look_up(replace(PLAIN, resolv_conf=None), tmp_path).error == (
        "no DNS server replies (127.0.0.1: Connection refused);"
        " /etc/resolv.conf cannot be read: No such file or directory"
    )


@pytest.mark.thorough("waits for a silent name server")
def test_a_dead_name_server_delays_only_the_first_lookup(tmp_path: Path) -> None:
    servers = {"127.0.0.3": "silent", "127.0.0.2": "ordinary"}
    machine = replace(PLAIN, resolv_conf=b"nameserver 127.0.0.3\n" + PLAIN.resolv_conf, servers=servers)
    environment = {"RES_OPTIONS": "timeout:1"}

    async def look_up_twice() -> Reply:
        resolver = Resolver(environment)
        await resolver.look_up("db", [4])
        environment.clear()
        (tmp_path / "etc/resolv.conf").write_bytes(machine.resolv_conf + b"options timeout:30\n")
        return await asyncio.wait_for(resolver.look_up("db", [4]), 29)

    assert run_on(machine, tmp_path / "etc", look_up_twice).addresses == ("10.9.1.1",)
