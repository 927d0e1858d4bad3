"""Implements `gale-ctl backup` and `restore`, which save the cluster's state in a file and bring it back."""

from collections.abc import Iterable
from pathlib import Path
from shlex import quote

import click

from gale.cli.command import Session, action
from gale.cli.output import CommandResult
from gale.cli.subcommands.config_changes import is_unfinished, pending_lines, pending_load_balancers
from gale.cli.subcommands.node import why_option
from gale.codec.backup import NAME, checked
from gale.core.admin.admin_commands import WHY_MAX
from gale.core.backup import FILE_MIB
from gale.errors import ConfigError, HostError, RemoteError
from gale.rpc.to_dict import to_dict
from gale.rpc.v1 import api_pb2 as pb
from gale.runtime.files import read_bounded, write_durably

TIMEOUT_S = 300.0
PIECE_BYTES = 32 << 10
SHOWN_MAX = 20  # At most this many differences are printed.


@click.command()
@click.argument("file", type=click.Path(path_type=Path))
@click.option(
    "--local",
    is_flag=True,
    help="Save the local state of the load balancer that answers. This needs no quorum, but may miss recent changes.",
)
@action(timeout_s=TIMEOUT_S)
async def backup(session: Session, file: Path, local: bool) -> CommandResult:
    """Save the cluster's state in a file.

    The backup contains the services with their owners and history, and all bans, drains, weights and WireGuard nodes.
    It includes the passwords of health checks, so only the file's owner can read it. An existing backup at FILE is
    replaced, but any other file is left alone.

    \b
    Example:
      gale-ctl backup /root/gale.backup
    """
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
    """Resolve symbolic links in the path. Raises ConfigError if a file exists there that is not a backup."""
    try:
        if str(file) == "-" or (file.exists() and not file.is_file()):
            raise ConfigError(f"{file}: is not a regular file: give a file name, such as gale.backup")
        if file.exists():
            with file.open("rb") as existing:
                if existing.read(len(NAME)) not in (NAME, b""):
                    raise ConfigError(f"{file}: exists and is not a backup of gale: remove it, or choose another name")
        return file.resolve()
    except (OSError, RuntimeError) as error:
        raise HostError(f"{file}: cannot be written: {getattr(error, 'strerror', error)}") from None


@click.command()
@click.argument("file", type=click.Path(path_type=Path))
@click.option("--force", is_flag=True, help="Restore even if the cluster is already in use.")
@click.option("--dry-run", is_flag=True, help="Check the file and list the differences, but do not change anything.")
@why_option
@action(timeout_s=TIMEOUT_S)
async def restore(session: Session, file: Path, force: bool, dry_run: bool, why: str) -> CommandResult:
    """Restore the cluster's state from a backup.

    FILE is restored completely or not at all. A cluster that is in use needs --force; one that has only loaded its
    lb.toml does not.

    Exit code 2 means that FILE is damaged or is not a backup. Exit code 1 means that the cluster refused it.

    \b
    Example:
      gale-ctl restore /root/gale.backup
    """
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
    pending = {} if dry_run else await pending_load_balancers(session)
    summary = answer.summary
    not_applied = await session.worded(pending_lines(pending))

    def lines() -> Iterable[str]:
        yield f"backup of {summary.time} from {summary.load_balancer}: {_contents(summary)}"
        yield from answer.differences[:SHOWN_MAX]
        if len(answer.differences) > SHOWN_MAX:
            yield "and more differences: -o json lists them"
        yield "dry run: nothing was changed" if dry_run else f"restored as revision {answer.revision}"
        if answer.kept:
            yield f"to undo it, run on the load balancer that answered: gale-ctl restore --force {quote(answer.kept)}"
        yield from not_applied

    return CommandResult(
        {**to_dict(answer), "pending": pending}, list, is_unfinished(pending), document=lambda: _text(lines())
    )


def _contents(summary: pb.BackupSummary) -> str:
    """Summarise what a backup contains, such as "revision 7, 2 services, 1 node"."""
    counts = {
        "service": summary.services,
        "node": summary.nodes,
        "banned client": summary.client_bans,
        "WireGuard node": summary.wireguard_nodes,
    }
    parts = (f"{count} {noun}" if count == 1 else f"{count} {noun}s" for noun, count in counts.items())
    return f"revision {summary.revision}, {', '.join(parts)}"


def _text(lines: Iterable[str]) -> str:
    """Join lines that are printed as they are, so that a path is neither wrapped nor read as markup."""
    return "".join(f"{line}\n" for line in lines).encode(errors="replace").decode()
