"""Reloads the configuration of a running program at SIGHUP.

The program applies the new configuration completely or not at all. One change that needs a restart therefore blocks all
other changes too. The keys' declarations say which ones a reload applies (gale/config/machine_keys.py).
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Generic, TypeVar

import structlog

from gale.config.lb import LbConfig
from gale.config.node import NodeConfig
from gale.core.text.listing import abridged, join_some
from gale.runtime.systemd import ServiceManager
from gale.types import ReloadEffects

log = structlog.get_logger()

_LISTED_MAX = 200  # A log line lists at most this many changes, because the journal would cut off a longer one.
_CONTACTS = "load_balancer_quorum.addresses"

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
    if _adds_contacts(running, new):
        changed.append(_CONTACTS)
    for key in _changed_keys(running, new, reloadable=True):
        before, after = running.keys[key].value, new.keys[key].value
        is_switch = isinstance(before, bool) or isinstance(after, bool)  # Other values may be long, or secret.
        changed.append(f"{key}: {_toml_bool(before)} -> {_toml_bool(after)}" if is_switch else key)
    return Reload(new, tuple(changed), lagging=effects.lagging if effects else ())


def needs_restart(running: Config, new: Config) -> tuple[str, ...]:
    """Return the changed keys that a reload cannot apply."""
    fixed = _changed_keys(running, new, reloadable=False)
    return tuple(key for key in fixed if not (key == _CONTACTS and _adds_contacts(running, new)))


def _adds_contacts(running: Config, new: Config) -> bool:
    """Return whether the file only names more first contacts, in a cluster that keeps its list of load balancers."""
    return (
        isinstance(running, LbConfig)
        and running.managed
        and running.quorum != new.quorum
        and set(running.quorum) <= set(new.quorum)
    )


def listed(changes: Sequence[str]) -> str:
    """Join changes into one line for the log."""
    return "; ".join(abridged(changes, _LISTED_MAX))


def _file_changes(running: LbConfig, new: LbConfig) -> list[str]:
    """Return a line for each shared key that differs between the two files. Secrets are not shown."""
    before, after = running.must_agree, new.must_agree
    keys = sorted(key for key in before.keys() | after.keys() if before.get(key) != after.get(key))
    if not keys and running.shared.digest != new.shared.digest:
        return ["a password or a header of a check"]
    return [f"{key}: {before.get(key, 'absent')} -> {after.get(key, 'absent')}" for key in keys]


def reload_node(running: NodeConfig, new: NodeConfig) -> Reload[NodeConfig]:
    """Compare two versions of node.toml, and decide whether the new one can be applied without a restart."""
    if fixed := needs_restart(running, new):
        return Reload(running, fixed=fixed)
    return Reload(new, _changed_keys(running, new, reloadable=True))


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
    lagging = {"file_lags_in": join_some(outcome.lagging)} if outcome.lagging else {}
    if outcome.changed:
        log.info("configuration reloaded", changed=listed(outcome.changed), **lagging)
        service_manager.reloaded("configuration reloaded")
        return outcome.config
    log.info("configuration reloaded: nothing has changed", **lagging)
    service_manager.reloaded("configuration reloaded: nothing has changed")
    return running


def _changed_keys(running: Config, new: Config, reloadable: bool) -> tuple[str, ...]:
    return tuple(
        name for name, key in new.keys.items() if key.is_reloadable == reloadable and key != running.keys[name]
    )


def _toml_bool(value: bool | None) -> str:
    if value is None:
        return "absent"
    return "true" if value else "false"
