"""Reloads the configuration of a running program at SIGHUP.

The program applies the new configuration completely or not at all. One change that needs a restart therefore blocks all
other changes too.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Generic, TypeVar

import structlog

from gale.config.lb import LbConfig
from gale.config.node import NodeConfig
from gale.core.services.file_edits import some_of
from gale.systemd import ServiceManager
from gale.types import ReloadEffects

log = structlog.get_logger()

# These tables map the fields of the configurations to the keys that operators know them by.
_LB_NEEDS_RESTART = {
    "private_interface": "private_interface.net_interface_private",
    "public_interface": "public_interface.net_interface_public",
    "more_public": "public_interface.net_interface_public",
    "arp_per_second": "public_interface.arp_per_second",
    "hook": "public_interface.hook",
    "flows": "forwarding.flows",
    "learning_s": "forwarding.learning_time",
    "node_port": "private_interface.node_port",
    "api_port": "private_interface.api_port",
    "raft_port": "private_interface.load_balancer_port",
    "quorum": "load_balancer_quorum.addresses",
    "managed": "load_balancer_quorum.managed",
    "serves_nodes": "[private_interface]",
    "takes_over_without_quorum": "load_balancer_quorum.without_quorum",
    "state_directory": "state.directory",
    "web_address": "web.address",
    "web_port": "web.port",
    "web_names": "web.names",
    "api_socket": "api.socket",
    "tls": "[tls]",
    "wireguard": "[private_interface.wireguard]",
}
_NODE_NEEDS_RESTART = {
    "name": "node.name",
    "load_balancers": "load_balancer.addresses",
    "address": "node.address",
    "address6": "node.address6",
    "web_address": "web.address",
    "web_port": "web.port",
    "web_names": "web.names",
    "wireguard": "[wireguard]",
}
_NODE_RELOADABLE = {
    "weight": "node.weight",
    "weight_command": "node.weight_command",
    "services": "node.services",
    "backup": "node.backup",
    "drain_timeout_s": "node.drain_timeout",
    "probe": "[health]",
    "probe_interval_s": "health.interval",
    "probe_timeout_s": "health.timeout",
    "tls": "[tls]",
}
_LISTED_MAX = 200  # A log line lists at most this many changes, because the journal would cut off a longer one.
_ENFORCES = "load_balancer_quorum.enforce_single_configuration"

Config = TypeVar("Config", LbConfig, NodeConfig)


@dataclass(frozen=True, slots=True)
class Reload(Generic[Config]):
    """A Reload is the result of comparing the running configuration with the new one."""

    config: Config  # It is used from now on. It is the running one if `fixed` names any key.
    changed: tuple[str, ...] = ()  # Each is "key: before -> after", or only the key.
    fixed: tuple[str, ...] = ()  # These keys have changed, but need a restart.
    lagging: tuple[str, ...] = ()  # In these entries, the cluster's configuration still differs from the file.


def reload_lb(
    running: LbConfig, new: LbConfig, admit: Callable[[LbConfig], ReloadEffects | None] = lambda _: None
) -> Reload[LbConfig]:
    """Compare two versions of lb.toml, and decide whether the new one can be applied without a restart.

    `admit` returns what the new file does to the cluster, or raises if the file is refused. It returns None while the
    log holds no configuration, and the changes are then found by comparing the two files.
    """
    if fixed := needs_restart(running, new):
        return Reload(running, fixed=fixed)
    effects = admit(new)
    changed = list(effects.changes if effects else _file_changes(running, new))
    if not changed and running.shared.digest != new.shared.digest:
        changed.append("only the file: the cluster has these values already")
    if running.enforces != new.enforces:
        changed.append(f"{_ENFORCES}: {_toml_bool(running.enforces)} -> {_toml_bool(new.enforces)}")
    if running.trust_local_users != new.trust_local_users:
        before, after = (_toml_bool(config.trust_local_users) for config in (running, new))
        changed.append(f"api.trust_local_users: {before} -> {after}")
    changed += _differing({"connection_log": "[connection_log]"}, running, new)
    return Reload(new, tuple(changed), lagging=effects.lagging if effects else ())


def needs_restart(running: LbConfig, new: LbConfig) -> tuple[str, ...]:
    """Return the changed keys that a reload cannot apply."""
    return _differing(_LB_NEEDS_RESTART, running, new)


def listed(changes: Sequence[str]) -> str:
    """Join changes into one line for the log."""
    shown = list(changes[:_LISTED_MAX])
    if len(changes) > _LISTED_MAX:
        shown.append(f"and {len(changes) - _LISTED_MAX} more")
    return "; ".join(shown)


def _file_changes(running: LbConfig, new: LbConfig) -> list[str]:
    """Return a line for each shared key that differs between the two files. Secrets are not shown."""
    before, after = running.must_agree, new.must_agree
    keys = sorted(key for key in before.keys() | after.keys() if before.get(key) != after.get(key))
    if not keys and running.shared.digest != new.shared.digest:
        return ["a password or a header of a check"]
    return [f"{key}: {before.get(key, 'absent')} -> {after.get(key, 'absent')}" for key in keys]


def reload_node(running: NodeConfig, new: NodeConfig) -> Reload[NodeConfig]:
    """Compare two versions of node.toml, and decide whether the new one can be applied without a restart."""
    if fixed := _differing(_NODE_NEEDS_RESTART, running, new):
        return Reload(running, fixed=fixed)
    return Reload(new, _differing(_NODE_RELOADABLE, running, new))


def reread(
    running: Config,
    read: Callable[[], Config],
    compare: Callable[[Config, Config], Reload[Config]],
    service_manager: ServiceManager,
) -> Config:
    """Read the configuration again and return the one to use from now on.

    The log and the service's status say what has changed, which keys need a restart, or what is wrong with the file.
    """
    service_manager.reloading()
    try:
        outcome = compare(running, read())
    except Exception as error:  # Whatever the file contains, the program must keep running and finish the reload.
        log.error("configuration not reloaded, the old one stays in use", reason=str(error))
        service_manager.reloaded(f"configuration not reloaded: {error}")
        return running
    if outcome.fixed:
        keys = ", ".join(outcome.fixed)
        log.error(
            "configuration not reloaded: nothing of it is in use, because only a restart changes these keys", keys=keys
        )
        service_manager.reloaded(f"configuration not reloaded: only a restart changes {keys}")
        return running
    lagging = {"file_lags_in": some_of(outcome.lagging, 10)} if outcome.lagging else {}
    if outcome.changed:
        log.info("configuration reloaded", changed=listed(outcome.changed), **lagging)
        service_manager.reloaded("configuration reloaded")
        return outcome.config
    log.info("configuration reloaded: nothing has changed", **lagging)
    service_manager.reloaded("configuration reloaded: nothing has changed")
    return running


def _differing(keys: Mapping[str, str], running: Config, new: Config) -> tuple[str, ...]:
    return tuple(key for field, key in keys.items() if getattr(running, field) != getattr(new, field))


def _toml_bool(value: bool | None) -> str:
    if value is None:
        return "absent"
    return "true" if value else "false"
