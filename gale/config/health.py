"""Reads the check of a program on this machine: the table [health] in node.toml, or [local_check] in lb.toml."""

from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from gale.config.reading import Table
from gale.config.services import written
from gale.core.config.check import Check, check_time
from gale.core.config.keys import from_table, keys_of, read_key, require

if TYPE_CHECKING:
    CheckKeys = Table
else:
    CheckKeys = msgspec.defstruct(
        "CheckKeys", [(key, Any, None) for key in keys_of(Check)], bases=(Table,), frozen=True
    )


class Health(CheckKeys, frozen=True):
    """This is the table [health] or [local_check]. Its other keys are those of Check."""

    interval: Any = "1s"
    """This is the pause between two probes."""
    timeout: Any = "1s"
    """A probe has failed after this time."""


class LocalProbe(NamedTuple):
    """A LocalProbe is the validated table. `check` is None if it describes no check."""

    check: Check | None = None
    interval_s: float = 1.0
    timeout_s: float = 1.0


def read_health(name: str, health: Health) -> LocalProbe:
    """Validate the table of this name. Raises InvalidKeyError."""
    return LocalProbe(
        read_key(name, _check, health),
        read_key(f"{name}.interval", check_time, health.interval) / 1_000,
        read_key(f"{name}.timeout", check_time, health.timeout) / 1_000,
    )


def _check(health: Health) -> Check | None:
    times = ("timeout", "interval")  # These have defaults here, even without a check.
    keys = {key: value for key, value in written(health, Check).items() if key not in times and value != []}
    if not keys:
        return None
    if "udp" in keys:  # The rules for UDP depend on the interval.
        keys["interval"] = health.interval
    check = from_table(Check, keys)
    require(not check.ping, "ping", True, "a machine always answers its own pings: use tcp, tls, http or command")
    require(not check.needs_port, "", None, 'name the port, e.g. tcp = 8080, or port = 8080 with http = "/healthz"')
    return check
