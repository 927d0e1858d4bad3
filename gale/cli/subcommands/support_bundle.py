"""Implements `gale-ctl support-bundle`, which collects diagnostics of the cluster and this machine in one file."""

import asyncio
import io
import json
import os
import re
import shutil
import socket
import tarfile
from collections.abc import Awaitable, Callable, Mapping
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

import click

from gale.cli.command import Session, query
from gale.cli.output import CommandResult
from gale.cli.rates import with_rates
from gale.errors import HostError, RemoteError
from gale.installed.host_info import machine
from gale.installed.installation import installation
from gale.net.subprocesses import close_process
from gale.rpc.to_dict import parts_to_dicts, to_dict
from gale.rpc.v1 import api_pb2 as pb

COMMAND_S = 10.0
TEXT_MAX = 4 << 20
"""At most this many bytes are kept from the end of each command's output."""
BETWEEN_COUNTS_S = 1.0

COMMANDS: Mapping[str, tuple[str, ...]] = {
    "interfaces.txt": ("ip", "-details", "-statistics", "address", "show"),
    "routes.txt": ("ip", "route", "show", "table", "all"),
    "routes6.txt": ("ip", "-6", "route", "show", "table", "all"),
    "rules.txt": ("ip", "rule", "show"),
    "neighbours.txt": ("ip", "-statistics", "neighbour", "show"),
    "qdiscs.txt": ("tc", "-statistics", "qdisc", "show"),
    "pins.txt": ("ls", "-lR", "/sys/fs/bpf/gale"),
    "programs.txt": ("bpftool", "prog", "show"),
    "maps.txt": ("bpftool", "map", "show"),
    "listening.txt": ("ss", "-Htunlp"),
    "units.txt": ("systemctl", "status", "--no-pager", "--lines=0", "gale-lb", "gale-node"),
    "journal.txt": ("journalctl", "--no-pager", "-o", "short-iso", "-n", "5000", "-u", "gale-lb", "-u", "gale-node"),
}

_BEGIN, _END = (rf"-----{word} [A-Z0-9 ]*PRIVATE KEY-----" for word in ("BEGIN", "END"))
_KEYS = (re.compile(rf"{_BEGIN}.*?(?:{_END}|\Z)", re.DOTALL), re.compile(rf"\A.*{_END}", re.DOTALL))
"""These match a private key up to its last line or the end of the text, and a key whose start was cut off."""


@click.command("support-bundle")
@click.option(
    "--file",
    type=click.Path(path_type=Path, dir_okay=False),
    help="File to write. It must not exist yet.  [default: gale-support-HOST-TIME.tar.gz]",
)
@query(watch=False)
async def support_bundle(session: Session, file: Path | None) -> CommandResult:
    """Collect diagnostics in a file, for a bug report.

    Run this on a load balancer, as root if you can. It also works when gale-lb does not answer.

    The file contains the load balancers' status, counters, configuration, services and events. From this machine it
    adds the software versions, the state of the network and of BPF, and the last 5000 log lines. Its README.txt lists
    anything that could not be collected.

    The file contains no private keys, but it does contain the names and addresses of your machines. Read it before you
    send it to anybody.
    """
    name = f"gale-support-{socket.gethostname()}-{datetime.now(UTC):%Y%m%dT%H%M%SZ}"
    path = file or Path(f"{name}.tar.gz")
    texts, missing = await collect(session)
    try:
        write_bundle(path, name, texts, missing)
    except OSError as error:
        raise HostError(f"{path}: cannot be written: {error.strerror}") from error
    data = {"file": str(path), "contains": sorted(texts), "missing": missing}
    lines = [f"{entry} is missing: {why}" for entry, why in missing.items()]
    lines.append(f"{path}: read it before you send it: it contains the names and addresses of your machines")
    return CommandResult(data, lambda: lines)


async def collect(session: Session) -> tuple[dict[str, str], dict[str, str]]:
    """Run all queries and commands. Return the text of each file, and the reason for each file that is missing.

    No file is copied from this machine.
    """
    queries: Mapping[str, Callable[[Session], Awaitable[Any]]] = {
        "status.json": lambda session: session.cluster_status(),
        "counters.json": counters_with_rates,
        "configuration.json": partial(parts, "GetConfiguration", pb.GetConfigurationRequest()),
        "services.json": services,
        "events.json": events,
    }
    texts, missing = {"versions.json": as_json(machine())}, dict[str, str]()

    commands = dict(COMMANDS)
    if installation().is_image:
        del commands["units.txt"], commands["journal.txt"]
        missing["journal.txt"] = f"a container cannot read its own log: add the output of {installation().log}"

    async def add_query(name: str, fetch: Callable[[Session], Awaitable[Any]]) -> None:
        try:
            texts[name] = as_json(await fetch(session))
        except RemoteError as error:
            missing[name] = str(error)

    async def add_output(name: str, words: tuple[str, ...]) -> None:
        try:
            texts[name] = without_keys(await output_of(words))
        except HostError as error:
            missing[name] = str(error)

    await asyncio.gather(
        *(add_query(name, fetch) for name, fetch in queries.items()),
        *(add_output(name, words) for name, words in commands.items()),
    )
    return texts, dict(sorted(missing.items()))


def as_json(value: object) -> str:
    return without_keys(json.dumps(value, indent=2) + "\n")


async def parts(method: str, request: Any, session: Session) -> list[dict[str, Any]]:
    return parts_to_dicts(await session.ask(method, request))


async def counters_with_rates(session: Session) -> list[dict[str, Any]]:
    """Return the counters, with rates measured over one second."""
    before = await parts("GetCounters", pb.GetCountersRequest(), session)
    await asyncio.sleep(BETWEEN_COUNTS_S)
    return with_rates(before, await parts("GetCounters", pb.GetCountersRequest(), session))


async def services(session: Session) -> list[dict[str, Any]]:
    return [to_dict(service) for service in (await session.ask("GetServices", pb.GetServicesRequest())).services]


async def events(session: Session) -> list[dict[str, Any]]:
    return [to_dict(event) for event in (await session.ask("GetEvents", pb.GetEventsRequest())).events]


async def output_of(words: tuple[str, ...]) -> str:
    """Run a command, and return the last TEXT_MAX bytes of its output and errors. Raises HostError."""
    if shutil.which(words[0]) is None:
        raise HostError(f"{words[0]} is not installed")
    program = await asyncio.create_subprocess_exec(
        *words,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        env={**os.environ, "LC_ALL": "C"},
    )
    try:
        out, _ = await asyncio.wait_for(program.communicate(), COMMAND_S)
    except TimeoutError:
        raise HostError(f"{' '.join(words)}: did not end within {COMMAND_S:g} s") from None
    finally:
        await close_process(program)
    return f"$ {' '.join(words)}\n{out[-TEXT_MAX:].decode(errors='replace')}"


def without_keys(text: str) -> str:
    """Remove private keys from a text, in case a log line contains one."""
    for key in _KEYS:
        text = key.sub("[a private key was here: left out]", text)
    return text


def write_bundle(path: Path, name: str, texts: Mapping[str, str], missing: Mapping[str, str]) -> None:
    """Write a file that only its owner can read. Raises OSError, also when it exists."""
    readme = ["Made by gale-ctl support-bundle. It contains names and addresses of machines, but no private keys.", ""]
    readme += sorted(texts)
    readme += [f"{file_name}: missing: {why}" for file_name, why in missing.items()]
    with (
        os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as out,
        tarfile.open(fileobj=out, mode="w:gz") as bundle,
    ):
        for file_name, text in {**texts, "README.txt": "\n".join(readme) + "\n"}.items():
            content = text.encode()
            entry = tarfile.TarInfo(f"{name}/{file_name}")
            entry.size = len(content)
            entry.mtime = int(datetime.now(UTC).timestamp())
            entry.mode = 0o600
            bundle.addfile(entry, io.BytesIO(content))
