"""Describes how a cluster behaves while its log holds no configuration, which is how versions 0.2 and 0.3 work.

Since version 0.4 the configuration is part of the replicated log, and `ClusterState.config_in_log` is true. The older
versions follow the leader's lb.toml instead, which the leader sends along when it announces itself. A cluster stays in
that mode until every load balancer runs at least 0.4 and the leader has committed its file as revision 1. Every new
cluster passes through it for a moment, and so does every replay of an old log.

In that mode all replicas must compute exactly what the older versions compute:

- Each load balancer serves its own file, and announces only the keys that the oldest version knows.
- Health is decided for whole nodes. Members have no checks, ports or votes of their own.
- Every slot table has the full size, and a change of the services alone does not raise the generation.
- Floating addresses have no ranges.
- Commands that change, export or restore the configuration are refused.

This module has the rules that exist only for that mode. Features that are simply switched off in it test
`config_in_log` themselves.
"""

from dataclasses import replace

from gale.core.config.check import Check
from gale.core.config.config_change import FILE
from gale.core.config.listed_node import ListedNode
from gale.core.config.shared_config import SLOTS, FloatingAddress, NodeRequirements, SharedConfig
from gale.core.state.cluster_state import ClusterState, Reference
from gale.core.state.commands import Announce
from gale.core.state.state_builder import StateBuilder
from gale.core.versions import CONFIGURATION_SINCE, LEADERS_FILE_UNTIL, Version, parse_version

NO_CONFIG_YET = "the leader has not put its lb.toml into the log yet: try again"
"""This is the refusal of a command that needs the configuration to be in the log."""


def can_downgrade(state: ClusterState) -> bool:
    """Return whether version 0.3 could continue from this state without losing anything."""
    return (
        state.owners.keys() <= {FILE}
        and not state.bans
        and not state.shared.written.hostnames
        and not state.shared.has_ipv6_only_nodes
        and all(len(table.owners) == 2 * SLOTS for table in state.tables.values())
        and state.shared.as_of(LEADERS_FILE_UNTIL).hash == state.shared.hash
    )


def downgrade_if_needed(draft: StateBuilder, command: Announce) -> None:
    """Go back to following the leader's file when a load balancer announces a version older than 0.4.

    That version skips the commands that change the configuration, so its state would diverge otherwise. The cluster
    goes back only if nothing is lost, and if the older load balancer's file equals the configuration in force.
    """
    state = draft.state
    if (
        not state.config_in_log
        or parse_version(command.version) >= CONFIGURATION_SINCE
        or command.shared.hash != state.shared.hash
        or not can_downgrade(state)
    ):
        return
    draft.owners = {}
    draft.history = ()
    draft.files = {}
    draft.staged = {}
    draft.put_reference(Reference(replace(state.shared, nodes=()), state.enforced))
    for node in state.nodes.values():
        draft.put(replace(node, results={}, ports={}, slow_since_ms={}))


def config_to_announce(state: ClusterState, shared: SharedConfig, version: str, oldest: Version) -> SharedConfig:
    """Return the configuration that a load balancer announces while the leader's announcement comes into force.

    `shared` is the part of its file that fits into an announcement, and `version` is its own version. `oldest` is the
    oldest version in the cluster.
    """
    if shared.abridged:
        # An incomplete configuration must not come into force, so repeat the present one.
        shared = state.shared if state.reference else SharedConfig(shared.health)
    if state.why_unsupported(parse_version(version)) and state.shared == state.shared.as_of(oldest):
        return shared.as_of(oldest)
    return shared


def whole_node_checks(listed: ListedNode, requirements: NodeRequirements) -> tuple[Check, ...]:
    """Return the checks of a listed node. If it has no check of its own, those of its members decide on all of it."""
    if requirements.machine or not listed.address:
        return requirements.machine
    return tuple(shared.check for shared in requirements.checks.values())


def announced_address(address: FloatingAddress) -> FloatingAddress:
    """Return a floating address of lb.toml as the leader's announcement has it, which is without its ranges."""
    return replace(address, ranges=())
