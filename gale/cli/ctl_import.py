"""gale-ctl import: turns configurations of other load balancers into an lb.toml."""

import glob
import os
import socket
import sys
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

import click

from gale.cli.errors import debug_option, one_line_errors
from gale.config import load_lb
from gale.config.text import decode
from gale.errors import ConfigError
from gale.importers import KINDS, Surroundings, read, recognise
from gale.importers.lb_toml import Machine, lb_toml, without_counterpart
from gale.importers.model import Effect, Imported, Note, spans
from gale.importers.plan import ImportPlan, plan
from gale.linux.netlink.interfaces import local_addresses

FILE_MAX = 4 << 20
LINE_MAX = 16_384
STDIN = "-"
_HEADINGS = {
    Effect.LOST: "not taken over",
    Effect.DIFFERS: "different with gale",
    Effect.NOTHING: "not needed",
}


@click.command("import")
@click.argument("files", metavar="FILE...", nargs=-1, required=True)
@click.option(
    "--from", "kind", type=click.Choice(KINDS), help="What wrote the files, if gale-ctl does not recognise it."
)
@click.option(
    "--interface", help="Interface to clients. By default the one that the file or this machine's routes name."
)
@click.option(
    "--source",
    "sources",
    multiple=True,
    metavar="ADDRESS",
    help="Unused private address, so that gale can move an address that VRRP moves now. Repeat it for each.",
)
@debug_option
@one_line_errors("gale-ctl")
def import_(
    files: tuple[str, ...], kind: str | None, interface: str | None, sources: tuple[str, ...], debug: bool
) -> None:
    """Print an lb.toml for the services of a haproxy.cfg, a keepalived.conf or the output of ipvsadm -S -n.

    Standard error names each line that has no counterpart, and what to do instead. Several files become one: a
    haproxy.cfg, and the keepalived.conf that moves its addresses. "-" is standard input.

    The exit code 1 means that the files have no service that gale can take over."""
    imported = [_imported(file, kind) for file in files]
    planned = plan(imported, _address_of, [_source(address) for address in sources])
    _print_notes([*planned.notes, *without_counterpart(planned)])
    if not planned.services:
        hint = (
            ": import them with the haproxy.cfg whose addresses they move"
            if any(each.moving for each in imported)
            else ""
        )
        click.echo(f"gale-ctl: the files have no service that gale can take over{hint}", err=True)
        sys.exit(1)
    text = lb_toml(planned, _machine(interface, imported, planned))
    _require_valid(text)
    click.echo(text, nl=False)


def _imported(file: str, kind: str | None) -> Imported:
    name, text = _text(file)
    around = Surroundings(os.environ, socket.gethostname().partition(".")[0], _included)
    return read(name, text, kind or recognise(name, text), around)


def _text(file: str) -> tuple[str, str]:
    """The name for messages, and the content."""
    name = "standard input" if file == STDIN else file
    try:
        if file == STDIN:
            data = sys.stdin.buffer.read(FILE_MAX + 1)
        else:
            with Path(file).open("rb") as opened:
                data = opened.read(FILE_MAX + 1)
        if len(data) > FILE_MAX:
            raise ConfigError(f"{name}: it is larger than {FILE_MAX >> 20} MiB: cut it into several files")
        text = decode(data)
    except OSError as error:
        raise ConfigError(f"{name}: cannot be read: {error.strerror}") from error
    except ValueError as error:
        raise ConfigError(f"{name}: not text: {error}") from error
    long = next((number for number, line in enumerate(text.split("\n"), 1) if len(line) > LINE_MAX), None)
    if long:
        raise ConfigError(f"{name}: line {long} has more than {LINE_MAX} characters: no program reads that")
    return name, text


def _included(file: str, pattern: str) -> list[tuple[str, str]]:
    """keepalived looks for relative names in the folder of the file that includes them."""
    names = sorted(glob.glob(str(Path(file).parent / pattern)))
    return [_text(name) for name in names if Path(name).is_file()]


def _address_of(name: str) -> str | None:
    try:
        return str(socket.getaddrinfo(name, None, socket.AF_INET, socket.SOCK_STREAM)[0][4][0])
    except (OSError, UnicodeError):
        return None


def _source(text: str) -> str:
    try:
        return str(IPv4Address(text))
    except ValueError:
        raise ConfigError(f'--source {text}: write an unused IPv4 address, e.g. "192.168.1.110"') from None


def _machine(interface: str | None, files: Iterable[Imported], planned: ImportPlan) -> Machine:
    """By this machine's routes, and else what can be edited."""
    routes = list(_routes())
    named = next((name for file in files for name in file.interfaces), None)
    public = interface or named or _towards(IPv4Address(0), routes) or "eth0"
    first = next((node.address for node in planned.nodes), None)
    private = _towards(IPv4Address(first), routes) if first else None
    private = private or public
    served = {address for service in planned.services for address in service.addresses}
    addresses = [address for address in local_addresses().get(private, ()) if address not in served]
    return Machine(public, private, next(iter(addresses), "192.168.1.2"))


def _routes() -> Iterator[tuple[IPv4Network, str]]:
    """The kernel's main routing table: networks with their interfaces."""
    for line in Path("/proc/net/route").read_text().splitlines()[1:]:
        interface, destination, _, _, _, _, _, mask = line.split()[:8]
        network, length = (int.from_bytes(bytes.fromhex(each), "little") for each in (destination, mask))
        yield IPv4Network((network, length.bit_count())), interface


def _towards(address: IPv4Address, routes: Sequence[tuple[IPv4Network, str]]) -> str | None:
    fitting = [(network.prefixlen, interface) for network, interface in routes if address in network]
    return max(fitting)[1] if fitting else None


def _print_notes(notes: Iterable[Note]) -> None:
    """Lines with the same advice become one, the important ones first."""
    by_effect: dict[Effect, dict[tuple[str, str], list[Note]]] = {effect: {} for effect in _HEADINGS}
    for note in notes:
        by_effect[note.effect].setdefault((note.file, note.advice), []).append(note)
    for effect, groups in by_effect.items():
        if groups:
            click.echo(f"{_HEADINGS[effect]}:", err=True)
        for (file, advice), same in groups.items():
            lines = ",".join(spans(line for note in same for line in note.lines))
            texts = list(dict.fromkeys(_short(note.text) for note in same))
            told = ", ".join(texts[:3]) + (f" and {len(texts) - 3} more" if len(texts) > 3 else "")
            click.echo(f"  {file}:{lines}: {told}: {advice}", err=True)


def _short(text: str) -> str:
    plain = "".join(each if each.isprintable() else " " for each in text)
    return plain if len(plain) <= 60 else f"{plain[:59]}…"


def _require_valid(text: str) -> None:
    """gale-lb --check must accept what this command prints."""
    with tempfile.NamedTemporaryFile("w", suffix=".toml", encoding="utf-8") as file:
        file.write(text)
        file.flush()
        try:
            load_lb(Path(file.name))
        except ConfigError as error:
            wrong = str(error).removeprefix(f"{file.name}: ")
            raise ConfigError(f"gale-lb would refuse the result: {wrong}") from error
