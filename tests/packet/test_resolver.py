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
from gale.core.config.service import ip_version
from gale.core.dns.tracking import Reply
from gale.net.resolver import HOSTS_TTL_S, Resolver
from tests.packet.name_servers import RECORDS, TTL_S, Machine, enter, generate, serving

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
    return compare_on(generate(seed), folder / str(seed), list(DATABASES)[seed % 3])


def compare_on(machine: Machine, folder: Path, versions: tuple[int, ...] = (4,)) -> tuple[set[str], set[str]]:
    """Return the addresses that getent finds, and those that gale finds."""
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

    expected, found = run_on(machine, folder, ask_both)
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


@pytest.mark.parametrize("records", sorted(set(RECORDS) - {"silent"}))
def test_the_search_ends_where_that_of_the_c_library_does(records: str, tmp_path: Path) -> None:
    resolv_conf = b"nameserver 127.0.0.2\nsearch a.test b.test\n"
    machine = replace(PLAIN, resolv_conf=resolv_conf, zone={"db.a.test": records, "db.b.test": "A and AAAA"})
    for versions in ((4,), (4, 6)):
        expected, found = compare_on(machine, tmp_path, versions)
        assert found == expected, versions


def with_servers(*behaviours: str, options: str) -> Machine:
    servers = {f"127.0.0.{number}": behaviour for number, behaviour in enumerate(behaviours, 1)}
    lines = [*(f"nameserver {address}" for address in servers), "search a.test", f"options {options}"]
    return replace(PLAIN, resolv_conf="\n".join(lines).encode(), servers=servers)


def test_a_fourth_name_server_is_ignored(tmp_path: Path) -> None:
    machine = with_servers(*["SERVFAIL"] * 3, "ordinary", options="")
    assert compare_on(machine, tmp_path) == (set(), set())


@pytest.mark.thorough("waits for slow name servers")
@pytest.mark.parametrize(
    "machine",
    [
        replace(with_servers("ordinary", options="timeout:1 attempts:5"), delays_s={"127.0.0.1": 1.3}),
        replace(
            with_servers("REFUSED", "REFUSED", "ordinary", options="timeout:3 attempts:1"), delays_s={"127.0.0.3": 3.1}
        ),
    ],
    ids=["in the next attempt", "from the third server"],
)
def test_a_reply_after_the_timeout_can_still_count(machine: Machine, tmp_path: Path) -> None:
    assert compare_on(machine, tmp_path) == ({"10.9.1.1"}, {"10.9.1.1"})


@pytest.mark.thorough("waits for a silent name server")
def test_a_name_server_that_was_silent_gets_the_whole_timeout_again(tmp_path: Path) -> None:
    machine = replace(with_servers("silent", "another view", options="timeout:2"), delays_s={"127.0.0.1": 0.3})

    async def look_up_twice() -> tuple[str, ...]:
        resolver = Resolver({})
        first = await resolver.look_up("db", [4])
        machine.servers["127.0.0.1"] = "ordinary"
        return first.addresses + (await resolver.look_up("db", [4])).addresses

    assert run_on(machine, tmp_path / "etc", look_up_twice) == ("10.6.0.1", "10.9.1.1")
