"""Describes the configuration in force at a load balancer, as text under the keys of lb.toml and without secrets."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from gale.config.lb import LbConfig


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
