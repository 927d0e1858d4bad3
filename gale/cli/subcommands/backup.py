"""The commands of gale-ctl that save the cluster's state in a file, and restore it."""

from collections.abc import Iterable
from pathlib import Path

import click

from gale.cli.command import Session, action
from gale.cli.output import CommandResult
from gale.cli.subcommands.config_changes import pending_load_balancers
from gale.cli.subcommands.node import why_option
from gale.codec.backup import NAME, checked
from gale.core.admin_commands import WHY_MAX
from gale.core.backup import FILE_MIB
from gale.errors import ConfigError, HostError, RemoteError
from gale.files import read_bounded, write_durably
from gale.rpc.to_dict import to_dict
from gale.rpc.v1 import api_pb2 as pb

TIMEOUT_S = 300.0
PIECE_BYTES = 32 << 10
SHOWN_MAX = 20  # lines of differences


@click.command()
@click.argument("file", type=click.Path(path_type=Path))
@click.option("--local", is_flag=True, help="Save the copy of the load balancer that answers. This needs no quorum.")
@action(timeout_s=TIMEOUT_S)
async def backup(session: Session, file: Path, local: bool) -> CommandResult:
    """Save the cluster's state in a file.

    FILE gets the services with their owners and history, bans, drains, weights and WireGuard nodes. It contains the
    passwords of checks, so only its owner can read it. An earlier backup of that name is replaced."""
    target = _target(file)
    answer = await session.ask("GetBackup", pb.GetBackupRequest(local=local))
    try:
        checked(answer.data)
        write_durably(target, answer.data)
    except ValueError as error:
        raise RemoteError(f"{file} was not written, because the answer is unusable: {error}") from None
    except OSError as error:
        raise HostError(f"{file}: cannot be written: {error.strerror}") from None
    data = {"file": str(file), "bytes": len(answer.data), "summary": to_dict(answer.summary)}
    return CommandResult(data, list, document=lambda: _text([f"saved in {file}: {_contents(answer.summary)}"]))


def _target(file: Path) -> Path:
    """Return the file behind any links. Raises ConfigError if it exists and is not a backup, as after a typo."""
    try:
        if str(file) == "-" or (file.exists() and not file.is_file()):
            raise ConfigError(f"{file}: is not a regular file: name one, such as gale.backup")
        if file.exists():
            with file.open("rb") as existing:
                if existing.read(len(NAME)) not in (NAME, b""):
                    raise ConfigError(f"{file}: exists and is not a backup of gale: remove it, or take another name")
        return file.resolve()
    except (OSError, RuntimeError) as error:
        raise HostError(f"{file}: cannot be written: {getattr(error, 'strerror', error)}") from None


@click.command()
@click.argument("file", type=click.Path(path_type=Path))
@click.option("--force", is_flag=True, help="Replace the state of a cluster that is in use.")
@click.option("--dry-run", is_flag=True, help="Check the file and show the differences, but change nothing.")
@why_option
@action(timeout_s=TIMEOUT_S)
async def restore(session: Session, file: Path, force: bool, dry_run: bool, why: str) -> CommandResult:
    """Replace the cluster's state by that of a backup.

    All of FILE is restored, or nothing. A cluster that has only loaded its lb.toml needs no --force."""
    try:
        content = read_bounded(file, FILE_MIB)
        checked(content)
    except (OSError, ValueError) as error:
        raise ConfigError(f"{file}: {getattr(error, 'strerror', error)}") from None
    why = why[:WHY_MAX].encode(errors="replace").decode()
    pieces = (
        pb.RestoreBackupRequest(data=content[start : start + PIECE_BYTES], force=force, dry_run=dry_run, why=why)
        for start in range(0, len(content), PIECE_BYTES)
    )
    answer = await session.ask("RestoreBackup", pieces)
    pending, summary = {} if dry_run else await pending_load_balancers(session), answer.summary

    def lines() -> Iterable[str]:
        yield f"backup of {summary.time} from {summary.load_balancer}: {_contents(summary)}"
        yield from answer.differences[:SHOWN_MAX]
        if len(answer.differences) > SHOWN_MAX:
            yield "and more differences: -o json lists them"
        yield "dry run: nothing was changed" if dry_run else f"restored as revision {answer.revision}"
        if answer.kept:
            yield f"to undo it, run on the load balancer that answered: gale-ctl restore --force {answer.kept}"
        yield from (f"{address}: not carried out yet: {reason}" for address, reason in pending.items())

    return CommandResult({**to_dict(answer), "pending": pending}, list, document=lambda: _text(lines()))


def _contents(summary: pb.BackupSummary) -> str:
    counts = {
        "service": summary.services,
        "node": summary.nodes,
        "banned client": summary.client_bans,
        "WireGuard node": summary.wireguard_nodes,
    }
    parts = (f"{count} {what}{'s' * (count != 1)}" for what, count in counts.items())
    return f"revision {summary.revision}, {', '.join(parts)}"


def _text(lines: Iterable[str]) -> str:
    """Join lines that are printed as they are, so that a path is neither wrapped nor read as markup."""
    return "".join(f"{line}\n" for line in lines).encode(errors="replace").decode()
