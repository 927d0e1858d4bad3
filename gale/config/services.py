"""Reads the tables of lb.toml that load balancers share. gale/core/services/ has their keys and rules."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from gale.config.reading import Table
from gale.core.services.keys import InvalidKeyError, keys_of, list_of, read_key, require, table
from gale.core.services.service import FloatingAddress, Service, read_service
from gale.core.shared import HealthPolicy, SharedConfig
from gale.errors import ConfigError

DEFAULT_SERVICE = "default"
ELSEWHERE = {
    "forwarding.port": "public_interface.clients_port",
    "forwarding.addresses": "public_interface.virtual_addresses",
}


def _untyped(keys: Iterable[str]) -> Any:
    return msgspec.defstruct("Keys", [(key, Any, None) for key in keys], bases=(Table,), frozen=True)


if TYPE_CHECKING:
    PolicyKeys = Table
    ServiceKeys = Table
else:  # the shared keys of [node_health] and [forwarding]
    PolicyKeys = _untyped(keys_of(HealthPolicy))
    ServiceKeys = _untyped(key for key in keys_of(Service) if key not in ("name", "port", "addresses"))


def written(entries: Table, kind: type) -> dict[str, Any]:
    """The keys of `kind` that a table has."""
    return {key: value for key in keys_of(kind) if (value := getattr(entries, key, None)) is not None}


@contextmanager
def refusing(path: Path) -> Iterator[None]:
    """Turn a broken rule into a ConfigError."""
    try:
        yield
    except InvalidKeyError as error:
        key, bracket, rest = error.key.partition("[")
        error.key = ELSEWHERE.get(key, key) + bracket + rest
        raise ConfigError(f"{path}: {error}") from None


def shared_config(
    health: Mapping[str, Any], default: Mapping[str, Any], services: object, floating: object, routed: bool
) -> SharedConfig:
    """`default`: the keys of the service default."""
    addresses = read_key("floating_address", list_of(table(FloatingAddress)), floating)
    everywhere = tuple(sorted({address for each in addresses for address in each.public}))
    needed = 'announce = "route" needs a [[floating_address]] with the public address that clients use'
    require(everywhere or not routed, "public_interface.announce", "route", needed)
    first = read_key("forwarding", read_service, {"name": DEFAULT_SERVICE, **default})
    found = (first, *read_key("service", list_of(read_service), services))
    return SharedConfig(
        read_key("node_health", table(HealthPolicy), health),
        tuple(replace(service, addresses=service.addresses or everywhere) for service in found),
        tuple(replace(each, routed=routed) for each in addresses),
    )


def table_of(kind: str, position: int) -> str:
    position -= kind == "service"
    return f"{kind}[{position}]" if position >= 0 else "forwarding"
