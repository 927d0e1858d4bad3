"""The options --ca, --cert and --key: the client certificate of gale-ctl."""

import os
import pwd
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import click

from gale.core.names import is_name
from gale.errors import ConfigError
from gale.rpc.client import Server

if TYPE_CHECKING:
    from gale.net.tls import Credentials


def _file_option(name: str, variable: str, help_text: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    return click.option(name, type=click.Path(path_type=Path), envvar=variable, show_envvar=True, help=help_text)


TLS_OPTIONS = (
    _file_option("--ca", "GALE_CA", "CA certificate that must have signed the load balancer's certificate."),
    _file_option("--cert", "GALE_CERT", "Your client certificate."),
    _file_option("--key", "GALE_KEY", "The private key of --cert."),
)


def api_server(address: str, ca: Path | None, cert: Path | None, key: Path | None) -> Server:
    """The load balancer that the options --server, --ca, --cert and --key name together."""
    if ca and cert and key:
        return Server(address, _credentials(ca, cert, key), user())
    if ca or cert or key:
        raise ConfigError("--ca, --cert and --key (or GALE_CA, GALE_CERT and GALE_KEY) go together: give all three")
    return Server(address, None, user())


def _credentials(ca: Path, cert: Path, key: Path) -> "Credentials":
    from gale.log import configure_for_cli
    from gale.net.tls import Credentials  # slower to import than the rest of gale-ctl

    configure_for_cli()
    return Credentials(ca, cert, key)


def user() -> str:
    """The user who runs gale-ctl, also behind sudo. Names that gRPC cannot carry are replaced by the user's number."""
    uid = os.environ.get("SUDO_UID", "")
    try:
        name = os.environ.get("SUDO_USER") or pwd.getpwuid(os.getuid()).pw_name
    except KeyError:
        name = ""
    return name if is_name(name) else f"uid-{uid if uid.isdecimal() and uid.isascii() else os.getuid()}"
