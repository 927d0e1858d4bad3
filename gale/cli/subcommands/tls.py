"""Implements `gale-ctl tls`, which creates and inspects certificates, and records and revokes them in a cluster."""

import asyncio
import os
from collections.abc import Collection
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import click
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from rich.table import Table

from gale.cli.command import Session, query
from gale.cli.confirm import previewed
from gale.cli.errors import debug_option, one_line_errors
from gale.cli.output import CommandResult, offline
from gale.cli.setup.files import LB
from gale.cli.setup.permissions import Use, write_file
from gale.cli.setup.steps import ask_local
from gale.cli.subcommands.node import why_option
from gale.config import load_lb
from gale.errors import ConfigError, GaleError, HostError, RemoteError
from gale.net.certificate_files import CERTIFICATE_ERRORS, pair, read_certificates, read_pem
from gale.net.certificates import CA_DAYS, DAYS, Pair, issue, make_ca, write
from gale.net.identities import Identity, Role
from gale.net.tls import identity
from gale.rpc.to_dict import to_dict
from gale.rpc.v1 import api_pb2 as pb
from gale.runtime.files import make_directory

DIRECTORY = Path("/etc/gale/tls")


@click.group()
def tls() -> None:
    """Create, inspect and revoke certificates."""


directory_option = click.option(
    "--directory",
    type=click.Path(path_type=Path),
    default=DIRECTORY,
    show_default=True,
    help="Directory of the certificate authority's ca.crt and ca.key. New files are written here.",
)


@tls.command("init")
@directory_option
@debug_option
@one_line_errors("gale-ctl")
def init(directory: Path, debug: bool) -> None:
    """Create a certificate authority (CA).

    This writes ca.crt, which every machine needs, and ca.key. The CA is valid for 3650 days. Keep ca.key safe: anybody
    who has it can issue certificates in any name.

    \b
    Example:
      gale-ctl tls init --directory ca
    """
    for name in ("ca.crt", "ca.key"):
        if (directory / name).exists():
            raise HostError(f"{directory / name}: exists already: use another directory for another authority")
    try:
        make_directory(directory)
        certificate, key = write(directory, "ca", make_ca(datetime.now(UTC)))
    except OSError as error:
        raise HostError(f"{directory}: cannot be written: {error.strerror}") from error
    click.echo(f"{certificate}: give it to every load balancer, node and operator; valid for {CA_DAYS} days")
    click.echo(f"{key}: keep it secret, because it can issue any certificate")


@tls.command("issue")
@click.argument("role", type=click.Choice([role.value for role in Role]))
@click.argument("name")
@click.option(
    "--hostname",
    multiple=True,
    help="DNS name by which nodes and operators reach this load balancer. You can repeat this option.",
)
@click.option(
    "--days",
    type=click.IntRange(1, CA_DAYS),
    default=DAYS,
    show_default=True,
    help="Number of days for which the certificate is valid.",
)
@click.option(
    "--renew-within",
    metavar="DAYS",
    type=click.IntRange(0),
    help="Keep an existing certificate if it is valid for more than this many days.",
)
@directory_option
@debug_option
@one_line_errors("gale-ctl")
def issue_(
    role: str,
    name: str,
    hostname: tuple[str, ...],
    days: int,
    renew_within: int | None,
    directory: Path,
    debug: bool,
) -> None:
    """Issue or replace a certificate and its key.

    This writes NAME.crt and NAME.key. For a load balancer (lb), NAME is its private IPv4 address. For a node, it is the
    node.name in its node.toml. Operators, who may change the cluster, and readers, who may only query it, can have any
    name. On a load balancer, the command also records the certificate in the cluster, as `tls admit` does.

    A PEM certificate from another tool works too, if it has the URI `gale:ROLE:NAME` among its subject alternative
    names, such as `gale:lb:192.168.1.2` or `gale:node:web-1`. That of a load balancer must be valid for both server and
    client use, and must name its addresses. All others must be for client use only.

    \b
    Examples:
      gale-ctl tls issue lb 192.168.1.2 --directory ca
      gale-ctl tls issue node web-1 --directory ca
    """
    try:
        who = Identity(Role(role), name)
    except ValueError as error:
        raise ConfigError(f"NAME {error}") from error
    if hostname and who.role is not Role.LOAD_BALANCER:
        raise ConfigError(
            f"--hostname {hostname[0]}: only certificates of load balancers have host names, and this is for a {role}"
        )
    if name == "ca":
        raise ConfigError("NAME ca: it would replace the files of the authority: choose another name")
    existing = directory / f"{name}.crt"
    if existing.exists() and (holder := _holder_and_expiry(existing)[0]) != who:
        raise HostError(f"{existing}: belongs to {holder}: move it away, or choose another name")
    now = datetime.now(UTC)
    end = None if renew_within is None else _reusable_until(directory, name, hostname)
    if end and end - now > timedelta(days=renew_within or 0):
        click.echo(f"{existing}: {who}, valid until {end:%Y-%m-%d}: kept")
        return
    try:
        ca = Pair(read_pem(directory / "ca.crt"), read_pem(directory / "ca.key"))
    except HostError as error:
        if os.path.isdir(LB.directory):  # This cluster would not accept a certificate of a new authority.
            raise HostError(f"{error}; this cluster's authority needs sudo and --directory {LB.directory}") from error
        raise HostError(f"{error}; gale-ctl tls init creates an authority") from error
    try:
        certificate, key = _store(directory, who, issue(ca, who, now, days, hostname))
    except OSError as error:
        raise HostError(f"{directory}: cannot be written: {error.strerror}") from error
    except (TypeError, *CERTIFICATE_ERRORS) as error:
        raise HostError(f"{directory}: cannot issue: {error}") from error
    click.echo(f"{certificate}: {who}, valid until {_holder_and_expiry(certificate)[1]:%Y-%m-%d}")
    click.echo(f"{key}: keep it secret")
    if _is_cluster_authority(ca):
        try:
            asyncio.run(ask_local(lambda session: _admit(session, certificate, "tls issue")))
        except RemoteError as error:
            remedy = f"run gale-ctl tls admit {certificate} later, or the cluster may refuse it"
            click.echo(f"warning: the certificate was not recorded ({error}): {remedy}", err=True)


def _is_cluster_authority(ca: Pair) -> bool:
    """Return whether this machine is a load balancer that trusts the authority."""
    with suppress(GaleError):
        files = load_lb(LB.config).tls
        return bool(files and ca.certificate in read_pem(files.ca))
    return False


async def _admit(session: Session, file: Path, why: str) -> CommandResult:
    if (who := _holder_and_expiry(file)[0]) is None:
        raise ConfigError(f"{file}: is an authority: name the certificate of a machine or a person")
    request = pb.AdmitCertificateRequest(role=who.role, name=who.name, key=who.key, why=why)
    changed = (await session.ask("AdmitCertificate", request)).changed
    data = {"role": who.role.value, "name": who.name, "changed": changed}
    return CommandResult(data, lambda: [f"{who}: {'admitted' if changed else 'was admitted already'}"])


@tls.command("admit")
@click.argument("file", type=click.Path(path_type=Path))
@why_option
@previewed()
async def admit(session: Session, file: Path, why: str) -> CommandResult:
    """Record a certificate in the cluster, so that it is accepted.

    A certificate is also recorded at its first use. You need this command for a name that was revoked, and for every
    name once a load balancer with the authority's key has been removed. It may be repeated.

    \b
    Example:
      gale-ctl tls admit ca/anna.crt
    """
    return await _admit(session, file, why)


@tls.command("revoke")
@click.argument("name")
@why_option
@previewed()
async def revoke(session: Session, name: str, why: str) -> CommandResult:
    """Revoke all certificates of an operator or a reader.

    This includes those that were never used, and ends the calls that are running. A new certificate with this name
    works once it is recorded by `tls issue` or `tls admit`. For a machine, use `node remove` or `cluster remove`.

    \b
    Example:
      gale-ctl tls revoke anna --why "has left"
    """
    answer = await session.ask("RevokeCertificates", pb.RevokeCertificatesRequest(name=name, why=why))
    note = "" if answer.former_keys else ", but none was recorded: is the name spelt as in the certificate?"
    return CommandResult(
        {"name": name, "recorded": answer.former_keys}, lambda: [f"{name}: all certificates are revoked{note}"]
    )


async def people(session: Session) -> list[dict[str, Any]]:
    """Return the records of operators and readers. Raises RemoteError."""
    return list(map(to_dict, (await session.ask("GetCertificates", pb.GetCertificatesRequest())).people))


@tls.command("list")
@query()
async def list_(session: Session) -> CommandResult:
    """List the operators and readers whose certificates are recorded or revoked."""
    records, table = await people(session), Table("name", "role", "recorded certificates", "others", box=None)
    for person in records:
        table.add_row(person["name"], person["role"], str(len(person["keys"])), "revoked" if person["revoked"] else "")
    return CommandResult(records, lambda: [table])


@tls.command("show")
@click.argument("file", type=click.Path(path_type=Path))
@offline
def show(file: Path) -> CommandResult:
    """Show whose certificate this is, and when it expires.

    Exit code 1 means that the certificate has expired.

    \b
    Example:
      gale-ctl tls show ca/web-1.crt
    """
    who, until = _holder_and_expiry(file)
    data = {
        "role": who.role.value if who else "authority",
        "name": who.name if who else None,
        "valid_until": until.isoformat(timespec="seconds"),
    }
    summary = f"{who or 'an authority'}, valid until {until:%Y-%m-%d %H:%M} UTC"
    return CommandResult(data, lambda: [summary], failed=until < datetime.now(UTC))


def _store(directory: Path, who: Identity, issued: Pair) -> tuple[Path, Path]:
    """Write a certificate and its key, and return their paths. Raises OSError or HostError.

    A machine's key in /etc/gale/tls is there for a daemon to read. Any other key is only for the caller.
    """
    if who.role not in (Role.LOAD_BALANCER, Role.NODE) or not directory.resolve().is_relative_to(DIRECTORY):
        return write(directory, who.name, issued)
    certificate, key = directory / f"{who.name}.crt", directory / f"{who.name}.key"
    write_file(key, issued.key, Use.SETTINGS)
    write_file(certificate, issued.certificate, Use.CERTIFICATE)
    return certificate, key


def _reusable_until(directory: Path, name: str, hostnames: Collection[str]) -> datetime | None:
    """Return when the existing certificate expires, or None if it is unusable or has other host names."""
    try:
        _, certificate = pair(directory / "ca.crt", directory / f"{name}.crt", directory / f"{name}.key")
    except HostError:
        return None
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    same = set(names.get_values_for_type(x509.DNSName)) - {"localhost"} == set(hostnames) - {"localhost"}
    return certificate.not_valid_after_utc if same else None


def _holder_and_expiry(file: Path) -> tuple[Identity | None, datetime]:
    """Return the holder of a certificate and when it expires. The holder is None for a certificate authority."""
    certificate = read_certificates(file)[0]
    try:
        if certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca:
            return None, certificate.not_valid_after_utc
        return identity(certificate.public_bytes(Encoding.DER)), certificate.not_valid_after_utc
    except CERTIFICATE_ERRORS as error:
        raise HostError(f"{file}: {error}") from error
