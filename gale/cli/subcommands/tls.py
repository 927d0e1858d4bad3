"""Implements `gale-ctl tls`, which creates and inspects certificates without contacting a load balancer."""

import os
from collections.abc import Collection
from datetime import UTC, datetime, timedelta
from pathlib import Path

import click
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from gale.cli.errors import debug_option, one_line_errors
from gale.cli.output import CommandResult, offline
from gale.cli.setup.files import LB
from gale.cli.setup.permissions import Use, write_file
from gale.errors import ConfigError, HostError
from gale.net.certificate_files import CERTIFICATE_ERRORS, pair, read_certificates, read_pem
from gale.net.certificates import CA_DAYS, DAYS, Pair, issue, make_ca, write
from gale.net.identities import Identity, Role
from gale.net.tls import identity
from gale.runtime.files import make_directory

DIRECTORY = Path("/etc/gale/tls")


@click.group()
def tls() -> None:
    """Create and inspect certificates."""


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
    click.echo(f"{key}: keep it secret, and do not copy it to load balancers")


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
    name.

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
