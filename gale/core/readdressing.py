"""Gives a backup another floating address, for a cluster that is rebuilt in another network."""

from dataclasses import replace

from gale.core.backup import SUBJECT
from gale.core.changes.owners import HISTORY_MAX, merged
from gale.core.config_change import Change, Revision
from gale.core.shared_config import FloatingAddress, SharedConfig
from gale.core.state import ClusterState, Reference


def main_floating(saved: ClusterState, address: str | None) -> FloatingAddress | None:
    """Return the entry of the saved lb.toml that has this public address, or else its first with IPv4 addresses."""
    entries = [
        entry
        for entry in saved.file.floating
        if entry.public and entry.source and ":" not in entry.public[0] + entry.source[0]
    ]
    return next((entry for entry in entries if entry.public[0] == address), next(iter(entries), None))


def readdressed(saved: ClusterState, old: FloatingAddress, public: str, source: str, time_ms: int) -> ClusterState:
    """Return the state in which `old` has these IPv4 addresses, and the services that used it follow."""
    new = replace(old, public=(public, *old.public[1:]), source=(source, *old.source[1:]))
    if new == old:
        return saved

    def moved(addresses: tuple[str, ...]) -> tuple[str, ...]:
        if old.public[0] not in addresses:
            return addresses
        return tuple(sorted({public if address == old.public[0] else address for address in addresses}))

    def rewritten(shared: SharedConfig) -> SharedConfig:
        services = tuple(replace(service, addresses=moved(service.addresses)) for service in shared.services)
        floating = tuple(new if entry == old else entry for entry in shared.floating)
        return replace(shared, services=services, floating=floating)

    owners = {owner: rewritten(shared) for owner, shared in saved.owners.items()}
    summary = f"the floating address {old.public[0]} is now {public}, with the source {source}"
    revision = Revision(saved.revision + 1, time_ms, SUBJECT, "", "", summary, Change(""))
    return replace(
        saved,
        owners=owners,
        reference=Reference(merged(owners, SharedConfig()), saved.enforced),
        history=(*saved.history, revision)[-HISTORY_MAX:],
    )
