"""Tests what all gale-ctl commands share: output formats, --watch, colours, exit codes and completion."""

import asyncio
import json
import os
import socket
import threading
from asyncio.subprocess import PIPE
from contextlib import suppress
from importlib import import_module
from pathlib import Path

import click
import pytest
import yaml
from click.testing import CliRunner

from gale.cli.ctl import main as gale_ctl
from gale.cli.lab import main as gale_lab
from gale.cli.lb import main as gale_lb
from gale.cli.node import main as gale_node
from gale.errors import NoAnswerError
from gale.rpc.client import Server
from tests.rpc.box import Box, load_balancer
from tests.rpc.box import box_with_node as box_with_node
from tests.rpc.ctl import ctl, run_ctl
from tests.rpc.pseudo_terminal import in_terminal
from tests.support.ctl import PROGRAM, Ctl
from tests.support.ports import free_addresses
from tests.support.timeouts import WAIT_S, eventually

HOME = "\x1b[H"


async def test_json_and_yaml_say_the_same(box: Box) -> None:
    plain = json.loads(await ctl(box, "node", "list", "-o", "json"))
    assert plain[0]["id"] == "web"
    assert yaml.safe_load(await ctl(box, "node", "list", "-o", "yaml")) == plain


async def watch(box: Box, line: str) -> asyncio.subprocess.Process:
    words = [*line.split(), "--watch=0.1", "--server", str(box.api)]
    return await asyncio.create_subprocess_exec(*PROGRAM, *words, stdout=PIPE, stderr=PIPE)


@pytest.mark.thorough("it starts another Python")
@pytest.mark.parametrize(("output", "begin"), [("json", b"{"), ("yaml", b"---\n")])
async def test_watch_repeats_a_query_until_it_is_stopped_and_survives_errors(output: str, begin: bytes) -> None:
    async with load_balancer() as box, asyncio.timeout(WAIT_S):
        program = await watch(box, f"cluster status --timeout 5 -o {output}")
        lines = [await program.stdout.readline() for _ in range(3)]
        assert lines[0].startswith(begin)
    async with asyncio.timeout(WAIT_S):  # the load balancer is gone
        for _ in range(2):
            assert json.loads(await program.stderr.readline())["code"] == NoAnswerError.exit_code
        program.send_signal(2)
        await program.communicate()
    assert program.returncode == 0


@pytest.mark.thorough("it starts another Python")
async def test_watched_counters_have_rates_from_the_second_reading_on(box: Box) -> None:
    program = await watch(box, "counters -o json")
    async with asyncio.timeout(WAIT_S):
        lines = [json.loads(await program.stdout.readline()) for _ in range(3)]
        program.send_signal(2)
        _, errors = await program.communicate()
    assert (program.returncode, errors) == (0, b"")
    assert [line["load_balancers"][0]["seconds"] is None for line in lines] == [True, False, False]


async def test_exit_codes_distinguish_unhealthy_wrong_usage_and_no_answer(box: Box) -> None:
    box.consensus.quorum = False
    assert "NO QUORUM" in await ctl(box, "cluster", "status", code=1)
    box.consensus.quorum = True
    assert "'xml' is not one of" in await ctl(box, "node", "list", "-o", "xml", code=2)
    nowhere = Server(free_addresses(1)[0])
    error = await ctl(nowhere, "node", "list", code=3)
    assert error == f"gale-ctl: {nowhere}: no connection: is gale-lb running there?\n"


@pytest.mark.parametrize(
    ("peer", "expected"),
    [
        ("nobody", "gale-lb is running but does not answer yet"),
        ("silent", "gale-lb is running but does not answer yet"),
        ("closes", "it closes the connection"),
    ],
)
def test_a_starting_gale_lb_is_distinguished_from_one_that_refuses(
    monkeypatch: pytest.MonkeyPatch, peer: str, expected: str
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        if peer == "nobody":
            server.close()
        elif peer == "closes":
            threading.Thread(target=close_each, args=(server,), daemon=True).start()
        import_module("gale.cli.subcommands.status")  # Import it first, so that it keeps the real default.
        monkeypatch.setattr("gale.cli.command.local_api", lambda: address)
        monkeypatch.setattr("gale.cli.command.is_gale_lb_running", lambda: True)
        timeout_s = WAIT_S if peer == "closes" else 0.5
        words = ["cluster", "status", "--server", address, "--timeout", str(timeout_s)]
        ended = Ctl().run(*words, code=None)
        if peer == "closes":
            server.shutdown(socket.SHUT_RDWR)  # This ends the thread.
    assert ended.returncode == NoAnswerError.exit_code
    assert ended.stderr.startswith(f"gale-ctl: {address}: {expected}")


def close_each(server: socket.socket) -> None:
    """Close every connection after its first byte, as gale-lb with [tls] does to a client without a certificate."""
    with suppress(OSError):  # until the server is closed
        while True:
            connection, _ = server.accept()
            connection.recv(1)
            connection.close()


@pytest.mark.parametrize(
    ("program", "name", "words", "error"),
    [
        (gale_ctl, "gale-ctl", "node drain", "gale-ctl node drain: missing argument 'NODE'"),
        (gale_ctl, "gale-ctl", "nodde list", "gale-ctl: no such command 'nodde': did you mean 'node'? See gale-ctl --"),
        (gale_ctl, "gale-ctl", "client lsit", "gale-ctl client: no such command 'lsit': did you mean 'list'? See"),
        (gale_ctl, "gale-ctl", "service rm web", "gale-ctl service: no such command 'rm': did you mean 'remove'?"),
        (gale_ctl, "gale-ctl", "undo", "gale-ctl: no such command 'undo': did you mean 'config undo'?"),
        (
            gale_ctl,
            "gale-ctl",
            "node list --wacth",
            "gale-ctl node list: no such option '--wacth': did you mean '--wat",
        ),
        (gale_ctl, "gale-ctl", "node drain a --service b", "gale-ctl node drain: this command affects all services"),
        (gale_ctl, "gale-ctl", "--server", "gale-ctl: option '--server' needs a value"),
        (gale_lab, "gale-lab", "status --prefix a", "gale-lab status: option '--prefix' belongs before the command"),
        (gale_ctl, "gale-ctl", "node list --server x:y", "gale-ctl node list: invalid value for '--server'"),
        (gale_ctl, "gale-ctl", "flows kill", "gale-ctl flows kill: give --client"),
        (gale_lb, "gale-lb", "--config /nowhere/lb.toml", "gale-lb: /nowhere/lb.toml: cannot be read: No such"),
        (gale_node, "gale-node", "--confg x", "gale-node: no such option"),
        (gale_lab, "gale-lab", "up --nodes x", "gale-lab up: invalid value for '--nodes'"),
    ],
)
def test_usage_errors_are_one_line(program: click.Command, name: str, words: str, error: str) -> None:
    result = CliRunner().invoke(program, words.split(), prog_name=name)
    assert (result.exit_code, result.stdout, result.stderr.count("\n")) == (2, "", 1)
    assert result.stderr.startswith(error)


async def test_shared_options_may_come_before_the_command(box: Box, monkeypatch: pytest.MonkeyPatch) -> None:
    host, _, port = box.api.address.partition(":")
    monkeypatch.setattr("gale.cli.command.API_PORT", int(port))
    for words in (f"--server {box.api} -o json cluster status", f"cluster --server={host} status -o json"):
        result = await run_ctl(None, words)
        assert '"quorum": true' in result.stdout, result
    assert "load balancer" in (await run_ctl(None, f"--server {host} status")).stdout
    await ctl(None, f"--server {host} completion bash")


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_the_hints_of_the_lab_have_its_prefix() -> None:
    result = CliRunner().invoke(gale_lab, ["--prefix", "absent", "status"], prog_name="gale-lab")
    assert "there is no lab: gale-lab --prefix absent up" in result.stderr


@pytest.mark.thorough("it starts another Python")
async def test_watch_overwrites_the_previous_output_without_clearing_the_terminal(box: Box) -> None:
    async with in_terminal(box, "node list --watch=0.1") as (terminal, program):
        await eventually(lambda: terminal.text.count(HOME) >= 3)
        program.send_signal(2)
        assert await asyncio.wait_for(program.wait(), WAIT_S) == 0
    assert "\x1b[2J" not in terminal.text
    _, reading, *_ = terminal.text.split(HOME)
    lines = reading.removesuffix("\x1b[J").split("\r\n")[:-1]
    assert len(lines) == 2
    assert all(line.endswith("\x1b[K") for line in lines)


@pytest.mark.thorough("it starts another Python")
@pytest.mark.parametrize(("variables", "coloured"), [({}, True), ({"NO_COLOR": "1"}, False)])
async def test_colours_are_for_terminals(box: Box, variables: dict[str, str], coloured: bool) -> None:
    async with in_terminal(box, "node list", variables=variables) as (terminal, program):
        assert await asyncio.wait_for(program.wait(), WAIT_S) == 0
        await eventually(lambda: "web" in terminal.text and "healthy" in terminal.text)
    assert ("\x1b[32m" in terminal.text) == coloured
    assert "\x1b[" not in await ctl(box, "node", "list")


async def test_names_are_completed(box: Box) -> None:
    for verb, begun, name in (
        ("node drain", "w", "web"),
        ("service show", "d", "default"),
        ("flows list --service", "def", "default"),
        ("cluster transfer", "127", "127.0.0.1"),
    ):
        words = ["gale-ctl", *verb.split()[:2], "--server", str(box.api), *verb.split()[2:], begun]
        variables = {
            "_GALE_CTL_COMPLETE": "bash_complete",
            "COMP_WORDS": " ".join(words),
            "COMP_CWORD": str(len(words) - 1),
        }
        done = await asyncio.to_thread(Ctl(environment=variables).run, "")
        assert done.stdout == f"plain,{name}\n"


@pytest.mark.parametrize(
    ("words", "named"),
    [
        (("node", "ban", "web", "--why", "gr\udcfcn"), "--why"),
        (("node", "drain", "gr\udcfcn"), "NODE"),
        (("flows", "list", "--node", "gr\udcfcn"), "--node"),
        (("tls", "issue", "node", "gr\udcfcn"), "NAME"),
    ],
)
def test_an_argument_that_is_not_utf8_is_a_usage_error(words: tuple[str, ...], named: str) -> None:
    ended = Ctl().run(*words, code=2)
    assert f"invalid value for '{named}'" in ended.stderr
    assert "is not UTF-8" in ended.stderr


def test_gale_server_must_be_utf8_too() -> None:
    ended = Ctl(environment={"GALE_SERVER": "unix:/tmp/gr\udcfcn"}).run("cluster status", code=2)
    assert "is not UTF-8" in ended.stderr


def test_a_path_need_not_be_utf8(tmp_path: Path) -> None:
    directory = tmp_path / "gr\udcfcn"
    Ctl().run("tls init --directory", directory)
    assert (directory / "ca.crt").exists()


async def test_any_user_name_works(box: Box, monkeypatch: pytest.MonkeyPatch) -> None:
    for user in ("jürgen", "j\udcfcrgen", "o neill\n"):
        monkeypatch.setenv("SUDO_USER", user)
        assert "web" in await ctl(box, "node", "list")
