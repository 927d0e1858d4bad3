"""Describes the configuration in force at a load balancer, as text under the keys of lb.toml and without secrets."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from gale.config.lb import LbConfig, shared_keys
from gale.core.config.config_change import FILE
from gale.core.config.shared_config import SharedConfig
from gale.core.state.cluster_state import ClusterState


@dataclass(frozen=True, slots=True)
class EffectiveConfig:
    """An EffectiveConfig is what a load balancer reports about the configuration that it runs with.

    shared, hash  the keys that must agree on all load balancers, and their hash
    own           the keys that may differ
    serves        for each service, the addresses, ports and protocols at which this load balancer serves it
    machine       facts about the machine that it runs on
    """

    shared: Mapping[str, str] = field(default_factory=dict)
    hash: str = ""
    own: Mapping[str, str] = field(default_factory=dict)
    warnings: tuple[str, ...] = ()
    serves: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    machine: Mapping[str, str] = field(default_factory=dict)
    own_tables: Mapping[str, Any] = field(default_factory=dict)  # the file without its shared keys
    loaded: LbConfig | None = None  # This is the whole file, for comparison with another one. It is never shown.


def other_entries(state: ClusterState) -> Iterator[tuple[str, str, dict[str, str]]]:
    """Yield the label, the owner and the keys of each entry in force that does not belong to lb.toml."""
    health = state.shared.health
    health_keys = SharedConfig(health).pairs
    for owner, owned in sorted(state.owners.items()):
        for name in owned.entries if owner != FILE else ():
            keys = shared_keys(SharedConfig.of(health, [state.shared.entries[name]]))
            yield name, owner, {key: text for key, text in keys.items() if key not in health_keys}
