"""Names the upgrade steps about access to the API that concern this load balancer, for gale-lb --check."""

from collections.abc import Iterator
from contextlib import suppress

from gale.config import LbConfig
from gale.lb.cluster.peer_file import awaits_upgrade


def access_steps(config: LbConfig) -> Iterator[str]:
    """Yield a line for each step, until this version has run on the state directory."""
    if not awaits_upgrade(config.state_directory) or (config.tls and not config.tls.optional):
        return
    yield (
        "after the upgrade, callers without a certificate can change nothing and see no client's address, unless they"
        " are root or in the group gale on this machine: for scripts elsewhere, follow docs/CLUSTERS.md#turning-tls-on"
    )
    if len(config.quorum) > 1 and not config.tls:
        yield (
            "after the upgrade, the load balancers remember each other's keys: if you reinstall one, run gale-ctl"
            " cluster admit ADDRESS on another"
        )
    with suppress(OSError):
        was_open = (config.state_directory / "installation").read_bytes() == b"1 upgraded\n"
        if was_open and "trust_local_users" not in config.own_tables.get("api", {}):
            yield "after the upgrade, not every local user may give commands: add your operators to the group gale"
