"""Turns an operator's small edit of one service or one node into a change of the configuration.

Each change names the revision that it was made from. The log refuses it if another change came in between, and the
caller then makes it again from the new state. Two operators therefore never overwrite each other.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from gale.core.changes.owners import owner_of, separable
from gale.core.config.check import Check
from gale.core.config.config_change import FILE, Change
from gale.core.config.keys import InvalidKeyError, from_table, keys_of, read_key, require, to_table
from gale.core.config.service import NO_MEMBERS, OWN, Member, Service, read_member, read_service, split_port
from gale.core.config.shared_config import SharedConfig, label, table_of
from gale.core.state.cluster_state import ClusterState, MemberState, NodeInfo, Phase
from gale.core.text.listing import join_some

ACTIONS = ("add", "remove", "drain", "undrain", "change")


@dataclass(frozen=True, slots=True)
class Edit:
    """An Edit is an operator's request to change the members or keys of one service."""

    service: str
    action: str  # one of ACTIONS
    members: tuple[str, ...] = ()  # "NODE" or "NODE:PORT"
    # These are keys of the service, or with "add" keys of each member.
    keys: Mapping[str, Any] = field(default_factory=dict)
    unset: tuple[str, ...] = ()


def edited(state: ClusterState, edit: Edit) -> Change:
    """Return the change that makes this edit, in the name of the service's owner. Raises InvalidKeyError."""
    require(edit.action in ACTIONS, "action", edit.action, f"must be one of {', '.join(ACTIONS)}")
    owner = owner_of(state, f"service {edit.service}")
    require(
        owner, "service", edit.service, f"there is no such service: there are {join_some(list(state.shared.by_name))}"
    )
    service = state.owners[owner].by_name[edit.service]
    if edit.action == "change":
        return _change(state, owner, [_with_keys(state, owner, service, edit)])
    require(edit.members, "members", None, "name at least one")
    members = [read_key("member", read_member, text) for text in edit.members]
    for member in members:
        if edit.action == "add":
            service = _added(state, service, member, edit.keys)
        elif edit.action == "remove":
            service = _removed(state, service, member)
        else:
            service = _drained(state, service, member, edit.action == "drain")
    return _without_stale_services(state, _change(state, owner, [service]))


def node_removal(state: ClusterState, node: str) -> Change | None:
    """Return the change that takes a node out of the configuration, or None if that does not name it.

    Raises InvalidKeyError if several owners name it, because a change has one owner."""
    names = names_of(state, node)
    entries = {
        owner: [listed for listed in owned.nodes if {listed.name, listed.address} & names]
        for owner, owned in state.owners.items()
    }
    naming = {
        owner: [candidate for candidate in owned.services if candidate.by_node.keys() & names]
        for owner, owned in state.owners.items()
    }
    owners = [owner for by_owner in (entries, naming) for owner in sorted(by_owner) if by_owner[owner]]
    # A later node with this name must not inherit its drains and exceptions.
    excepting = [
        owner
        for owner, owned in sorted(state.owners.items())
        if (owner != FILE or not state.enforced)
        and any(names.intersection((*named.except_nodes, *named.drained_nodes)) for named in owned.services)
    ]
    if not owners and not excepting:
        return None
    owner = (owners or excepting)[0]
    for service in (named for other in owners if other != owner for named in naming[other]):
        rule = f"several owners name it: run gale-ctl member remove {service.name} {node} first"
        raise InvalidKeyError("node", node, rule)
    services = []
    for service in state.owners[owner].services:
        in_force = state.shared.by_name[service.name]
        after = replace(_without(service, names, 0), except_nodes=_others(service.except_nodes, names))
        if not service.nodes and in_force.nodes and all(member.node in names for member in in_force.nodes):
            after = replace(after, nodes=NO_MEMBERS)  # Without nodes of its owner it would take those of lb.toml.
        services += [after] if after != service else []
    return replace(_change(state, owner, services), remove=tuple(map(label, entries[owner])))


def adoption(state: ClusterState, owner: str, services: Sequence[str]) -> Change | None:
    """Return the change that hands an owner's services to lb.toml as they are in force. Raises InvalidKeyError.

    Without `services`, it hands over all of the owner's entries. It is None if there are none.
    """
    allowed = separable(state, owner) | state.file.entries.keys()
    for name in services:
        actual = owner_of(state, f"service {name}")
        require(actual, "service", name, f"there is no such service: there are {join_some(list(state.shared.by_name))}")
        require(actual in (owner, FILE), "service", name, f"belongs to {actual}: to take it, add --owner {actual}")
        rule = f"it uses a [[node]] of {owner}: name no service, to hand over everything together"
        require(f"service {name}" in allowed, "service", name, rule)
    owned = state.owners.get(owner, SharedConfig()).entries if owner != FILE else {}
    wanted = {f"service {name}" for name in services} or owned
    in_force = (state.shared.entries[name] for name in owned if name in wanted)
    # As an entry of lb.toml, a node that none of its owner's services uses would join the services without `nodes`.
    taken = SharedConfig.of(state.shared.health, (entry for entry in in_force if not getattr(entry, "named_only", 0)))
    if not taken.entries:
        return None
    # Without explicit addresses, a service would move to the floating addresses.
    pinned = tuple(replace(service, addresses=service.addresses or (OWN,)) for service in taken.services)
    return Change(FILE, pinned, taken.floating, taken.nodes, base=state.revision, takes=tuple(taken.entries))


def names_of(state: ClusterState, node: str) -> frozenset[str]:
    """Return the name and the address of the node that has this name or address."""
    info = find_node(state, node)
    return frozenset((node, info.id, info.address) if info else (node,))


def find_node(state: ClusterState, node: str) -> NodeInfo | None:
    """Find a node by its name or address. For a listed node the configuration counts, because it may be newer."""
    listed = next(
        (entry for entry in state.shared.nodes if entry.address and node in (entry.name, entry.address)), None
    )
    if listed := listed or state.shared.written.by_hostname.get(node):
        return NodeInfo(
            listed.name, listed.address or listed.name, services=listed.services, named_only=listed.named_only
        )
    known = state.nodes.get(node)
    if known is None or known.phase is Phase.LEFT:
        known = state.node_at(node) or known
    return replace(known.info, named_only=known.info.agentless) if known else None


def find_members(state: ClusterState, service: str, name: str) -> list[MemberState]:
    """Return the members of a service that "NODE" or "NODE:PORT" stands for."""
    node, port = split_port(name)
    names, configured = names_of(state, node), state.shared.by_name.get(service)
    if answer := state.answers.get(state.shared.hostname_of(node)):
        names = names.union(*(names_of(state, address) for address in answer.addresses))
    members = state.members_of(configured) if configured else []
    on_node = (
        candidate
        for candidate in members
        if split_port(candidate.name)[0] in names or (candidate.node and candidate.node.info.id in names)
    )
    return [member for member in on_node if port in (None, "", str(member.port))]


def _change(state: ClusterState, owner: str, services: list[Service]) -> Change:
    if owner == FILE and state.file.default_addresses:
        # Without explicit addresses, a service would move to the floating addresses.
        services = [replace(service, addresses=service.addresses or (OWN,)) for service in services]
    return Change(owner, tuple(services), base=state.revision)


# These functions edit members.


def _added(state: ClusterState, service: Service, member: Member, keys: Mapping[str, Any]) -> Service:
    """Add a member. If the service has it already, only the given keys change."""
    for name in keys.keys() & {"node", "port"}:
        raise InvalidKeyError(name, None, "is a part of the member's name: write NODE:PORT")
    names, port = names_of(state, member.node), member.port or service.target_port
    present = _named(service, names, port)
    old = present[0] if present else member
    new = from_table(Member, {**to_table(old), **keys})
    if present:
        return _replaced(service, {old: new})
    if port == service.target_port:
        service = replace(service, except_nodes=_others(service.except_nodes, names))
        if new == member and _is_implicit_member(state, service, member.node):
            return service
    if service.nodes:
        return replace(service, nodes=(*(entry for entry in service.nodes if entry.node), new))
    return replace(service, more_nodes=(*service.more_nodes, new))


def _removed(state: ClusterState, service: Service, member: Member) -> Service:
    """Remove a member. Without a port, all members on that node go."""
    if hostname := _resolved_from(state, service, member):
        rule = f"it is an address of {hostname}: change that in DNS, drain the member, or remove the whole name"
        raise InvalidKeyError("member", member.name, rule)
    service = _without(service, names_of(state, member.node), member.port)
    info = find_node(state, member.node)
    if info and member.port in (0, service.target_port) and _is_implicit_member(state, service, member.node):
        return replace(service, except_nodes=tuple(sorted((*service.except_nodes, info.id))))
    return service


def _drained(state: ClusterState, service: Service, member: Member, on: bool) -> Service:
    """Drain or undrain a member. Without a port, all members on that node are meant."""
    names = names_of(state, member.node)
    info = find_node(state, member.node)
    named = _named(service, names, member.port)
    # An address from DNS has no entry that could be marked, so it is drained at all of its ports in the service.
    is_resolved = bool(_resolved_from(state, service, member))
    on_target = is_resolved or member.port in (0, service.target_port)
    unnamed = is_resolved or (on_target and _is_implicit_member(state, service, member.node))
    if not (named or unnamed or (not on and names & {*service.drained_nodes})):
        members = join_some([entry.name for entry in state.members_of(state.shared.by_name[service.name])])
        raise InvalidKeyError("member", member.name, f"service {service.name} has no such member: it has {members}")
    service = _replaced(service, {entry: replace(entry, drain=on) for entry in named})
    if on and unnamed and info and not service.drains(info.id, info.address):
        return replace(service, drained_nodes=tuple(sorted((*service.drained_nodes, info.id))))
    return replace(service, drained_nodes=_others(service.drained_nodes, names)) if on_target and not on else service


def _resolved_from(state: ClusterState, service: Service, member: Member) -> str:
    """Return the host name through which the service lists this member, or an empty string if there is none."""
    info = find_node(state, member.node)
    if info is None or _named(service, names_of(state, member.node), member.port):
        return ""
    hostnames = state.shared.hostnames_by_address.get(info.address, ())
    on_port = (entry for entry in service.members if member.port in (0, entry.port or service.target_port))
    return next((name for entry in on_port if (name := state.shared.hostname_of(entry.node)) in hostnames), "")


def _is_implicit_member(state: ClusterState, service: Service, node: str) -> bool:
    """Return whether a node is a member of this version of the service without an entry of its own."""
    info, owner = find_node(state, node), owner_of(state, label(service))
    private = [listed for listed in state.owners[owner].nodes if listed.agentless] if owner != FILE else []
    private = [listed for listed in private if not listed.services or service.name in listed.services]
    if info and private:  # The owner's own nodes take the place of all others.
        hostnames = state.shared.hostnames_by_address.get(info.address, ())
        is_private = any(listed.name == info.id or listed.hostname in hostnames for listed in private)
        return is_private and service.takes_implicitly(info.id, info.address)
    return info is not None and info.takes_implicitly(service)


def _named(service: Service, names: frozenset[str], port: int) -> list[Member]:
    """Return the service's entries for a node: those at this port, or all for the port 0."""
    entries = (*service.nodes, *service.more_nodes)
    return [entry for entry in entries if entry.node in names and port in (0, entry.port or service.target_port)]


def _without(service: Service, names: frozenset[str], port: int) -> Service:
    """Drop a node's entries and its drain from a service."""
    service = _replaced(service, dict.fromkeys(_named(service, names, port)))
    on_target = port in (0, service.target_port)
    return replace(service, drained_nodes=_others(service.drained_nodes, names)) if on_target else service


def _replaced(service: Service, by: Mapping[Member, Member | None]) -> Service:
    """Replace members of a service. A member that maps to None is removed."""
    nodes = tuple(filter(None, (by.get(member, member) for member in service.nodes)))
    more_nodes = tuple(filter(None, (by.get(member, member) for member in service.more_nodes)))
    if service.nodes and not nodes:
        nodes = NO_MEMBERS
    return replace(service, nodes=nodes, more_nodes=more_nodes)


def _others(nodes: tuple[str, ...], names: frozenset[str]) -> tuple[str, ...]:
    return tuple(node for node in nodes if node not in names)


def _without_stale_services(state: ClusterState, change: Change) -> Change:
    """Take the service out of the `services` of each [[node]] that its list of nodes no longer has.

    A [[node]] that named only this service is removed, because an empty list would give it to every service."""
    (service,) = change.services
    stale = [
        replace(node, services=_others(node.services, frozenset([service.name])))
        for node in (state.file.nodes if change.owner == FILE and service.nodes else ())
        if service.name in node.services and not {node.name, node.address} & service.by_node.keys()
    ]
    gone = tuple(label(node) for node in stale if not node.services)
    return replace(change, nodes=tuple(node for node in stale if node.services), remove=gone)


# These functions edit keys.


def _with_keys(state: ClusterState, owner: str, service: Service, edit: Edit) -> Service:
    """Set and unset keys of a service, and validate the result as if it came from a file."""
    require(edit.keys or edit.unset, "keys", None, "name at least one to set or to unset")
    require("name" not in (*edit.keys, *edit.unset), "name", None, "a service cannot be renamed: add a new one")
    table = table_of(service)
    if "port" in edit.keys and edit.keys.get("mode", service.mode) == "l4":
        table["target_port"] = service.target_port  # The servers still listen where they did.
    for name in edit.unset:
        inner, key = _table_with(table, name)
        inner.pop(key, None)
        if "." in name and not inner:
            del table[name.partition(".")[0]]
    for name, value in edit.keys.items():
        inner, key = _table_with(table, name)
        inner[key] = value
    changed = read_service(table)
    moves = owner == FILE and ("addresses" in edit.unset or "addresses" in edit.keys)
    return changed.with_default_addresses(state.file.default_addresses) if moves else changed


def _table_with(table: dict[str, Any], name: str) -> tuple[dict[str, Any], str]:
    """Return the table that holds a key such as "port" or "check.http", and the key's name there."""
    outer, dot, key = name.partition(".")
    if outer not in keys_of(Service):
        from_table(Service, {outer: None})  # This raises the usual error for an unknown key.
    if not dot:
        return table, name
    require(outer == "check", name, None, f"{outer} is not a table: set it as a whole")
    if key not in keys_of(Check):
        from_table(Service, {outer: {key: None}})
    return table.setdefault(outer, {}), key
