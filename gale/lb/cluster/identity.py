"""Finds out which load balancer of lb.toml this machine is, and checks that its key and certificate agree with that.

The start and --check both use these functions, so they refuse the same files.
"""

from shlex import quote

from gale.config import LbConfig
from gale.config.wireguard import WireGuardConfig, WireGuardLoadBalancer
from gale.core.machine.readiness import KEEPS_ADDRESS
from gale.errors import ConfigError, HostError
from gale.net.identities import Role
from gale.net.tls import Credentials, credentials


def own_member(wireguard: WireGuardConfig, private_key: str) -> WireGuardLoadBalancer:
    """Return the entry of the list that has this load balancer's WireGuard key. Raises ConfigError."""
    from gale.net.wireguard_keys import public_key  # A load balancer without WireGuard saves this import's memory.

    key = public_key(private_key)
    for member in wireguard.members:
        if member.key == key:
            return member
    raise ConfigError(
        f"load_balancer_quorum.addresses: none has the key of {wireguard.key_file}: gale-ctl wireguard key"
        f" --file {quote(str(wireguard.key_file))} prints the public one of this load balancer"
    )


def own_credentials(config: LbConfig, ip: str | None) -> Credentials | None:
    """Load the files of [tls], and check that the certificate is that of the load balancer at `ip`. Raises HostError.

    `ip` is None if the file is for another machine. The certificate of any load balancer on the list is then right."""
    tls = config.tls
    names = (ip,) if ip else config.load_balancers
    if tls and not names:  # A standalone load balancer has no list.
        from gale.net.certificate_files import pair  # A load balancer without TLS saves the memory of this import.

        who, _ = pair(tls.ca, tls.cert, tls.key)
        if who.role is not Role.LOAD_BALANCER:
            remedy = "gale-ctl tls issue lb ADDRESS makes one"
            raise HostError(f"{tls.cert}: is for {who}, and this is a load balancer: {remedy}")
        names = (who.name,)
    return credentials(
        tls, Role.LOAD_BALANCER, names, bool(tls and tls.optional), KEEPS_ADDRESS if config.managed else ""
    )
