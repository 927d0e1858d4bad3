"""Implements `gale-ctl import`, which converts the configuration of another load balancer into an lb.toml.

The conversion itself is in gale/importers/. This module reads the files and this machine, and prints the results.
"""

import glob
import os
import socket
import sys
import tempfile
from collections.abc import Iterable, Iterator
from functools import cache, partial
from ipaddress import IPv4Address, IPv4Network, IPv6Network
from pathlib import Path

import click

from gale.cli.budget import budget
from gale.cli.errors import debug_option, one_line_errors
from gale.cli.subcommands.import_programs import program_at, unit_of
from gale.cli.wording import CitingCommand
from gale.config import load_lb
from gale.config.text import decode, printable
from gale.core.text.listing import join_some
from gale.errors import ConfigError
from gale.importers import KINDS, ImportContext, InputFile, read, recognise
from gale.importers.lb_toml import lb_toml
from gale.importers.machine import Machine
from gale.importers.model import LINE_MAX, TEXT_MAX, Effect, Note, spans
from gale.importers.plan import plan
from gale.importers.written_files import sandbox_commands
from gale.installed.manual import with_manual_paths
from gale.linux.netlink.interfaces import local_addresses
from gale.runtime.files import read_bounded

STDIN = "-"
CPU_MAX_S, MEMORY_MAX_MIB = 120, 384  # The largest import that gale accepts needs about a quarter of each.
_HEADINGS = {
    Effect.LOST: "not taken over",
    Effect.DIFFERS: "different with gale",
    Effect.NOTHING: "not needed",
}


@click.command("import", cls=CitingCommand)
@click.argument("files", metavar="FILE...", nargs=-1, required=True)
@click.option(
    "--from", "kind", type=click.Choice(KINDS), help="Format of the files, if gale-ctl does not recognise it."
)
@click.option(
    "--interface",
    metavar="NAME",
    help="Interface that faces the clients. Default: the one that the file or this machine's routes name.",
)
@click.option(
    "--source",
    "sources",
    multiple=True,
    metavar="ADDRESS",
    help="IPv4 address at which servers answer, which gale needs to take over VRRP addresses in mode l4: an unused"
    " private address or, with one interface, the VRRP address itself. Repeat it for each instance or sync group.",
)
@click.option(
    "--hide-clients",
    is_flag=True,
    help="Also take the services of IPVS that get mode l4. Their servers then see the load balancer's address instead"
    " of the client's, so first make sure that they grant no access by it.",
)
@click.option("--verbose", is_flag=True, help="Also explain each line that gale does not need.")
@debug_option
@one_line_errors("gale-ctl")
def import_(
    files: tuple[str, ...],
    kind: str | None,
    interface: str | None,
    sources: tuple[str, ...],
    hide_clients: bool,
    verbose: bool,
    debug: bool,
) -> None:
    """Convert an HAProxy, keepalived or IPVS configuration to lb.toml.

    Each FILE is a haproxy.cfg, a keepalived.conf or the output of `ipvsadm -S -n`, of up to 4 MiB; "-" reads standard
    input. Several files are merged, such as a haproxy.cfg and the keepalived.conf that moves its addresses. Files of
    HAProxy are read in order as one configuration, and a directory stands for its *.cfg files, as with `haproxy -f`.

    The lb.toml goes to standard output. Standard error lists what is left out or behaves differently, with advice on
    what to do instead. docs/MIGRATING.md explains what is converted.

    Exit code 1 means that the files have neither a service nor an address that gale can take over.

    \b
    Example:
      gale-ctl import /etc/haproxy/haproxy.cfg > lb.toml
    """
    # Includes, ranges, defaults and shared backends multiply each other, so a small file can describe a huge result.
    with budget(f"{join_some(files, 3)}: the conversion", CPU_MAX_S, MEMORY_MAX_MIB, "import a part of it"):
        texts = [_text(file) for path in files for file in _files_in(path)]
        context = ImportContext(os.environ, socket.gethostname().partition(".")[0], _included)
        imported = read([InputFile(name, text, kind or recognise(name, text)) for name, text in texts], context)
        addresses = {name: own for name, own in local_addresses().items() if name != "lo"}
        resolve6 = cache(partial(_address_of, family=socket.AF_INET6))
        routes: list[tuple[IPv4Network | IPv6Network, str]] = [*_routes(), *_routes6()]
        machine = Machine(
            cache(_address_of), addresses, routes, "127.0.0.1", resolve6, cache(program_at), cache(unit_of)
        )
        planned = plan(imported, machine, [_source(address) for address in sources], interface or "", hide_clients)
    _print_notes(note for note in planned.notes if verbose or note.effect is not Effect.NOTHING)
    if not verbose:
        _print_unneeded(planned.notes)
    if not planned.services and not planned.floating:
        click.echo("gale-ctl: the files have no service that gale can take over, and no address to move", err=True)
        sys.exit(1)
    text = lb_toml(planned)
    _require_valid(text)
    click.echo(sandbox_commands(planned.notes), err=True, nl=False)
    if planned.local_check or planned.address_command:
        click.echo(
            "the cluster does not share [local_check] and address_command: put them into every load balancer's lb.toml",
            err=True,
        )
    if planned.services:
        click.echo(
            with_manual_paths(
                "gale bypasses the firewall, so it refuses a new service without allow at a port that one filters:"
                ' read "Before you switch" in docs/MIGRATING.md'
            ),
            err=True,
        )
    click.echo(text.encode(), nl=False)


def _files_in(path: str) -> list[str]:
    """Return the files that an argument stands for. HAProxy reads the *.cfg files of a directory by their names."""
    in_directory = sorted(glob.glob(f"{glob.escape(path)}/*.cfg")) if path != STDIN else []
    return in_directory or [path]


def _text(file: str) -> tuple[str, str]:
    """Read a file, and return its name for messages and its content. Raises ConfigError."""
    name = "standard input" if file == STDIN else file
    try:
        data = sys.stdin.buffer.read(TEXT_MAX + 1) if file == STDIN else read_bounded(Path(file), TEXT_MAX >> 20)
        if len(data) > TEXT_MAX:
            raise ConfigError(f"{name}: cannot be read: it is larger than {TEXT_MAX >> 20} MiB")
        text = decode(data, comments=b"#!")
    except OSError as error:
        raise ConfigError(f"{name}: cannot be read: {error.strerror}") from error
    except ValueError as error:
        raise ConfigError(f"{name}: not text: {error}") from error
    long = next((number for number, line in enumerate(text.split("\n"), 1) if len(line) > LINE_MAX), None)
    if long:
        raise ConfigError(f"{name}: line {long} has more than {LINE_MAX} characters: is this a configuration file?")
    return name, text


def _included(file: str, pattern: str) -> Iterator[tuple[str, str]]:
    """Yield the name and text of each file that matches. As in keepalived, the pattern is relative to `file`."""
    names = sorted(glob.glob(str(Path(glob.escape(file)).parent / pattern)))
    return (_text(name) for name in names if Path(name).is_file())


def _address_of(name: str, family: int = socket.AF_INET) -> str | None:
    """Resolve a host name to an address of this family, or return None."""
    try:
        return str(socket.getaddrinfo(name, None, family, socket.SOCK_STREAM)[0][4][0])
    except (OSError, ValueError):
        return None


def _source(text: str) -> str:
    try:
        return str(IPv4Address(text))
    except ValueError:
        raise ConfigError(f'--source {text}: write an IPv4 address, e.g. "192.168.1.110"') from None


def _routes() -> Iterator[tuple[IPv4Network, str]]:
    """Yield each network in the kernel's main routing table, with its interface."""
    for line in Path("/proc/net/route").read_text().splitlines()[1:]:
        interface, destination, _, _, _, _, _, mask = line.split()[:8]
        network, length = (int.from_bytes(bytes.fromhex(field), "little") for field in (destination, mask))
        if interface not in ("*", "lo"):  # Skip blackhole and loopback routes.
            yield IPv4Network((network, length.bit_count())), interface


def _routes6() -> Iterator[tuple[IPv6Network, str]]:
    """Yield the same for IPv6, if the kernel has it."""
    table = Path("/proc/net/ipv6_route")
    for line in table.read_text().splitlines() if table.exists() else ():
        destination, length, *_, interface = line.split()
        if interface != "lo":
            yield IPv6Network((int(destination, 16), int(length, 16)), strict=False), interface


def _print_notes(notes: Iterable[Note]) -> None:
    """Print the notes under a heading for each effect, the worst first. Notes with the same advice share a line."""
    by_effect: dict[Effect, dict[tuple[str, str], list[Note]]] = {effect: {} for effect in _HEADINGS}
    for note in notes:
        by_effect[note.effect].setdefault((note.file, note.advice), []).append(note)
    for effect, groups in by_effect.items():
        if groups:
            click.echo(f"{_HEADINGS[effect]}:", err=True)
        for (file, advice), same in groups.items():
            lines = ",".join(spans(line for note in same for line in note.lines))
            texts = list(dict.fromkeys(_short(note.text) for note in same))
            subjects = join_some(texts, 3)
            click.echo(printable(f"  {file}:{lines}: {subjects}: {with_manual_paths(advice)}"), err=True)


def _print_unneeded(notes: Iterable[Note]) -> None:
    """Print the numbers of the lines that need no attention, in one line."""
    by_file: dict[str, list[int]] = {}
    for note in notes:
        if note.effect is Effect.NOTHING:
            by_file.setdefault(note.file, []).extend(note.lines)
    if places := " ".join(f"{file}:{','.join(spans(lines))}" for file, lines in by_file.items()):
        click.echo(printable(f"not needed: {places} (--verbose says why)"), err=True)


def _short(text: str) -> str:
    return text if len(text) <= 60 else f"{text[:59]}…"


def _require_valid(text: str) -> None:
    """Raise ConfigError if gale-lb would not accept the generated file."""
    with tempfile.NamedTemporaryFile("w", suffix=".toml", encoding="utf-8") as file:
        file.write(text)
        file.flush()
        try:
            load_lb(Path(file.name))
        except ConfigError as error:
            wrong = str(error).removeprefix(f"{file.name}: ")
            raise ConfigError(f"gale-lb would refuse the result: {wrong}") from error
