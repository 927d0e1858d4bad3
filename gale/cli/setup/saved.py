"""Reads what is left of a lost cluster for `gale-ctl cluster init --from-backup`: its backup, and its /etc/gale."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import tomlkit

from gale.cli.setup.files import LB
from gale.codec.backup import unpack_backup
from gale.config import LbConfig, load_lb
from gale.core.backup import FILE_MIB, Backup
from gale.core.steps import at_once
from gale.core.text.host_port import host_of
from gale.errors import ConfigError, HostError
from gale.net.certificate_files import CERTIFICATE_ERRORS, read_pem
from gale.net.certificates import Pair, require_authority
from gale.runtime.files import read_bounded


@dataclass(frozen=True, slots=True)
class Saved:
    """Saved is a backup, with the lb.toml and the authority that the operator has put back into /etc/gale, if any."""

    backup: Backup
    config: LbConfig | None
    authority: Pair | None

    @classmethod
    def read(cls, file: Path) -> Self:
        """Read and validate all parts. Raises ConfigError or HostError."""
        try:
            backup = at_once(unpack_backup(read_bounded(file, FILE_MIB)))
        except (OSError, ValueError) as error:
            raise ConfigError(f"{file}: {getattr(error, 'strerror', error)}") from None
        config = load_lb(LB.config) if LB.config.exists() else None
        if config and not (config.managed and config.tls and config.tls.ca_key == LB.ca_key):
            raise ConfigError(
                f"{LB.config}: is not from gale-ctl cluster init or join: move it away, or keep it and copy the backup"
                f" to {config.state_directory}/start.backup before gale-lb starts"
            )
        authority = None
        if config or LB.ca.exists() or LB.ca_key.exists():
            authority = Pair(read_pem(LB.ca), read_pem(LB.ca_key))
            try:
                require_authority(authority)
            except (TypeError, *CERTIFICATE_ERRORS) as error:
                raise HostError(f"{LB.ca_key}: is not the key of the first certificate in {LB.ca}") from error
        return cls(backup, config, authority)

    def with_own_keys(self, text: str) -> str:
        """Add the keys of the saved lb.toml that concern one machine, such as its ports, to the text of a new one."""
        document: Any = tomlkit.parse(text)
        for name, keys in self.config.own_tables.items() if self.config else ():
            for key, value in keys.items():
                document.setdefault(name, {}).setdefault(key, value)
        if self.config and self.config.more_public:
            public = [self.config.public_interface, *self.config.more_public]
            if document["public_interface"]["net_interface_public"] in public:
                document["public_interface"]["net_interface_public"] = public
        return tomlkit.dumps(document)

    def advice(self, own_ip: str) -> str:
        """Say what the operator has to do about nodes and certificates."""
        if not self.authority:
            return (
                f"{LB.directory} had no saved authority, so this cluster has a new one: on each node with gale-node,"
                " run gale-ctl node join LOAD_BALANCER --token TOKEN again, and give remote users new certificates"
            )
        known = {host_of(self.backup.origin.load_balancer)}
        kept = "the saved authority is kept, so the certificates of nodes and operators stay valid"
        if own_ip in known.union(self.config.load_balancers if self.config else ()):
            return kept
        return (
            f"{kept}; but gale-node calls only the former load balancers' addresses: unless a new load balancer has one"
            " of them, run gale-ctl node join LOAD_BALANCER --token TOKEN again on each node"
        )
