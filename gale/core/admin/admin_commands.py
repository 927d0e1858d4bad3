"""Applies operators' commands, such as drain, ban and set weight, to the next state.

The commands are idempotent, so a script may repeat them. A command that changes something is recorded as an event, with
the operator's name and reason.
"""

from collections.abc import Mapping
from dataclasses import replace

from gale.core import versions
from gale.core.admin.admissions import admission_of, changed_records, handed_over, set_admissions
from gale.core.admin.bans import ban_clients
from gale.core.admin.join_tokens import apply_token_command
from gale.core.admin.roster_changes import set_roster
from gale.core.state import commands as c
from gale.core.state.cluster_state import ClusterState, Floating, Node, NodeInfo, Phase
from gale.core.state.outcome import Applied, Outcome, Rejected
from gale.core.state.state_builder import StateBuilder
from gale.core.wireguard.nodes import apply_wireguard_command

LEADER, HAND_OVER_REQUEST = "leader", "to be "
"""The event of a request to hand over has this subject, and its field `after` begins with this text."""
WEIGHT_MAX = 1_000
BAN_MAX_MS = 366 * 24 * 3_600_000
BAN_TOO_LONG = "a ban lasts a year at most, or until it is lifted"
WHO_MAX, WHY_MAX, WORDS_MAX = 120, 200, 200

SINCE: Mapping[type[c.AdminCommand], versions.Version] = {
    **dict.fromkeys((c.Ban, c.Unban, c.SetWeight, c.HandOver, c.Noted), versions.ADMIN_COMMANDS_SINCE),
    **dict.fromkeys((c.MoveAddress, c.DrainLoadBalancer), versions.FLOATING_SINCE),
    **dict.fromkeys((c.Admit, c.Rekey, c.Expel), versions.WIREGUARD_SINCE),
    **dict.fromkeys((c.AddJoinToken, c.RevokeJoinToken), versions.JOIN_TOKENS_SINCE),
    c.BanClients: versions.CLIENT_BANS_SINCE,
    c.RemoveNode: versions.REMOVE_NODE_SINCE,
    c.SetRoster: versions.ROSTER_SINCE,
    c.SetAdmissions: versions.ADMISSIONS_SINCE,
}


def operator_name(command: c.Command) -> str:
    """Return the name of the operator who gave a command, or an empty string if a load balancer proposed it."""
    return command.audit.who[:WHO_MAX] if isinstance(command, c.AdminCommand | c.Configure | c.Restore) else ""


def truncate_texts(command: c.AdminCommand) -> c.AdminCommand:
    """Return the command with its texts cut to the length that events show.

    The load balancer that receives the command cuts them before they enter the log. An older version may have logged
    longer texts, so `apply_admin_command` cuts them again.
    """
    command = replace(command, audit=c.AuditInfo(command.audit.who[:WHO_MAX], command.audit.why[:WHY_MAX]))
    if isinstance(command, c.Noted):
        command = replace(
            command,
            subject=command.subject[:WORDS_MAX],
            before=command.before[:WORDS_MAX],
            after=command.after[:WORDS_MAX],
            cause=command.cause[:WORDS_MAX],
        )
    return command


def why_command_unsupported(state: ClusterState, command: c.AdminCommand) -> str:
    """Return why a command must wait until more load balancers are upgraded, or an empty string if it may go ahead."""
    if isinstance(command, c.BanClients) and (command.owner or command.listed):
        return state.why_unsupported(versions.BAN_OWNERS_SINCE)
    return state.why_unsupported(SINCE.get(type(command), (0, 0)))


def without_unsupported_fields(state: ClusterState, info: NodeInfo) -> NodeInfo:
    """Return a node's description without the fields that some load balancer does not understand yet."""
    leaving = info.leaving and not state.why_unsupported(versions.LEAVING_SINCE)
    backup = info.backup and not state.why_unsupported(versions.BACKUP_SINCE)
    return info if (leaving, backup) == (info.leaving, info.backup) else replace(info, leaving=leaving, backup=backup)


def supports_agentless_nodes(state: ClusterState) -> bool:
    """Return whether every load balancer understands nodes that run no gale-node."""
    return not state.why_unsupported(versions.AGENTLESS_SINCE)


def apply_admin_command(draft: StateBuilder, command: c.AdminCommand) -> Outcome:
    """Apply one command. It is rejected if it names an unknown node or load balancer, or has a value out of range."""
    command = truncate_texts(command)
    error = ""
    match command:
        case c.HandOver():
            error = _record_hand_over(draft, command)
        case c.Noted():
            draft.record(command.subject, command.before, command.after, _cause(command.cause, command.audit))
        case c.MoveAddress():
            error = _move_address(draft, command)
        case c.DrainLoadBalancer():
            error = _drain_load_balancer(draft, command)
        case c.BanClients():
            error = ban_clients(draft, command) if 0 <= command.for_ms <= BAN_MAX_MS else BAN_TOO_LONG
        case c.Admit() | c.Rekey() | c.Expel():
            error = apply_wireguard_command(draft, command)
        case c.AddJoinToken() | c.RevokeJoinToken():
            error = apply_token_command(draft, command)
        case c.SetRoster():
            error = set_roster(draft, command)
        case c.SetAdmissions():
            error = set_admissions(draft, command)
        case c.RemoveNode():
            error = _remove_node(draft, command)
        case _:
            error = _apply_node_command(draft, command)
    return Rejected(error) if error else Applied(draft.new_events())


def _record_hand_over(draft: StateBuilder, command: c.HandOver) -> str:
    """Record a request to transfer the leadership. Returns an error, or an empty string."""
    if command.to and command.to not in draft.load_balancers:
        return f"no load balancer is at {command.to}"
    after = f"{HAND_OVER_REQUEST}{command.to or 'another one'}"
    draft.record(LEADER, draft.leader or "none", after, _cause("an operator asks for it", command.audit))
    return ""


def _apply_node_command(draft: StateBuilder, command: c.NodeCommand) -> str:
    """Drain, ban, unban or reweight a node. Returns an error, or an empty string."""
    node = draft.nodes.get(command.node)
    if node is None:
        if hostname := draft.shared.hostname_of(command.node):
            return f"{command.node} stands for all addresses of {hostname}: name one of its nodes (gale-ctl node list)"
        return f"no node is called {command.node}"
    match command:
        case c.Drain():
            _drain(draft, node, command)
        case c.Ban():
            if not 0 <= command.for_ms <= BAN_MAX_MS:
                return BAN_TOO_LONG
            _ban(draft, node, command)
        case c.Unban():
            if node.phase is Phase.BANNED:
                cause = _cause("an operator lifts its ban", command.audit)
                draft.set_phase(node, Phase.JOINING, cause, fails=0, checks={}, banned_until_ms=None)
        case c.SetWeight():
            if not 0 <= command.weight <= WEIGHT_MAX:
                return f"weight {command.weight}: 1 to {WEIGHT_MAX} is allowed, or 0 for the node's own"
            _set_weight(draft, node, command)
    return ""


def why_not_removable(state: ClusterState, name: str) -> str:
    """Return why a node cannot be forgotten, and what to do instead. The text is empty if the node is gone."""
    node, member = state.nodes.get(name), state.mesh.get(name)
    if member and member.key:
        return f"node {name} still has a key to the WireGuard network: run gale-ctl node expel {name} first"
    if node is None:
        return ""
    if node.phase is Phase.BANNED and not (node.info.agentless or state.why_unsupported(versions.ADMISSIONS_SINCE)):
        return ""
    if node.phase is Phase.BANNED:
        return f"node {name} is banned, and removing it would lift the ban: run gale-ctl node unban {name} first"
    if not node.phase.forwards and not any(count for voter, count in node.checks.items() if voter in state.voters()):
        return ""
    if node.info.agentless:
        return f"node {name} still passes its checks: run gale-ctl node drain {name} --wait first"
    return f"node {name} still checks in: stop its gale-node first, or use gale-ctl node ban {name}"


def _remove_node(draft: StateBuilder, command: c.RemoveNode) -> str:
    """Forget a node, keep its agent out, and free its WireGuard address. Returns an error, or an empty string."""
    if reason := why_not_removable(draft.state, command.node):
        return reason
    cause = _cause("an operator removes it", command.audit)
    node, record = draft.nodes.get(command.node), admission_of(draft, "node", command.node)
    if record.version or (node and not node.info.agentless):  # This does nothing while a load balancer is older.
        set_admissions(draft, c.SetAdmissions(0, changed_records(draft.state, [handed_over(record)])))
    if node:
        draft.forget(node, cause)
    elif command.node in draft.mesh:
        draft.record(f"node {command.node}", "expelled", "forgotten", cause)
    draft.mesh = {name: member for name, member in draft.mesh.items() if name != command.node}
    return ""


def _drain(draft: StateBuilder, node: Node, command: c.Drain) -> None:
    """Set or clear a node's drain. A node that gets no traffic at present only remembers it for its return."""
    if node.drained == command.on:
        return
    phase = node.phase
    node = draft.put(replace(node, drained=command.on))
    cause = _cause("an operator drains it" if command.on else "an operator ended its draining", command.audit)
    if command.on and phase is Phase.ROUTING:
        draft.set_phase(node, Phase.DRAINING, cause)
    elif not command.on and phase is Phase.DRAINING and not node.wants_drain:
        draft.set_phase(node, Phase.ROUTING, cause)
    elif command.on:
        draft.record(f"node {node.info.id}", phase.value, f"{phase.value}, to be drained", cause)
    else:
        draft.record(f"node {node.info.id}", f"{phase.value}, to be drained", phase.value, cause)


def _ban(draft: StateBuilder, node: Node, command: c.Ban) -> None:
    until_ms = draft.clock_ms + command.for_ms if command.for_ms else None
    cause = _cause("an operator bans it", command.audit)
    if node.keeps_flows or node.failed_ms:  # Without `failed_ms`, the ban cannot end early (node_bans.py).
        node = draft.put(replace(node, keeps_flows=False, failed_ms=0))
    if node.phase is not Phase.BANNED:
        draft.set_phase(node, Phase.BANNED, cause, checks={}, banned_until_ms=until_ms)
    elif node.banned_until_ms != until_ms:
        draft.record(f"node {node.info.id}", _ban_text(node.banned_until_ms), _ban_text(until_ms), cause)
        draft.put(replace(node, banned_until_ms=until_ms))


def _ban_text(until_ms: int | None) -> str:
    return "banned for a while" if until_ms else "banned"


def _set_weight(draft: StateBuilder, node: Node, command: c.SetWeight) -> None:
    if command.weight == node.ordered_weight:
        return
    changed = draft.put(replace(node, ordered_weight=command.weight))
    cause = "an operator sets its weight" if command.weight else "an operator gives it its own weight back"
    before, after = f"weight {node.weight}", f"weight {changed.weight}"
    draft.record(f"node {node.info.id}", before, after, _cause(cause, command.audit))


def _move_address(draft: StateBuilder, command: c.MoveAddress) -> str:
    """Ask the holder of a floating address to release it to another one. Returns an error, or an empty string."""
    address = next(
        (candidate for candidate in draft.floating_addresses if command.address in candidate.identifying_addresses),
        None,
    )
    address = address or draft.shared.ranged.get(command.address)
    if address is None:
        names = ", ".join(candidate.name for candidate in draft.floating_addresses) or "none"
        return f"{command.address} is not a floating address: there are {names}"
    known = draft.load_balancers.get(command.to)
    if known is None:
        return f"no load balancer is at {command.to}"
    if command.to in draft.drained:
        return f"load balancer {command.to} is drained: undrain it first"
    if not any(address.same(configured) for configured in draft.state.in_force(known.shared).floating):
        return f"load balancer {command.to} has a different configuration of {address.name}"
    floating = draft.floating[address.name]
    if not floating.holder:
        return f"nobody holds address {address.name} yet: the leader gives it to a load balancer first"
    if command.to == (floating.to or floating.holder):
        return ""
    cause = _cause("an operator moves it", command.audit)
    # The move is cancelled. The holder may have stopped answering already, so it gets a new assignment.
    if command.to == floating.holder:
        draft.record(f"address {address.name}", f"to be {floating.to}", command.to, cause)
        draft.put_floating(address.name, Floating(command.to, draft.index, floating.since_ms, ordered=True))
    else:
        draft.record(f"address {address.name}", floating.holder, f"to be {command.to}", cause)
        draft.put_floating(address.name, replace(floating, to=command.to, cause=cause, ordered=True))
    return ""


def _drain_load_balancer(draft: StateBuilder, command: c.DrainLoadBalancer) -> str:
    """Set or clear a load balancer's drain. Returns an error, or an empty string."""
    if command.load_balancer not in draft.load_balancers:
        return f"no load balancer is at {command.load_balancer}"
    if (command.load_balancer in draft.drained) != command.on:
        draft.drained ^= {command.load_balancer}
        words = ("holds addresses", "drained") if command.on else ("drained", "holds addresses")
        cause = "an operator drains it" if command.on else "an operator ended its draining"
        draft.record(f"load balancer {command.load_balancer}", *words, _cause(cause, command.audit))
    return ""


def _cause(what: str, audit: c.AuditInfo) -> str:
    return f"{what}: {audit.why}" if audit.why else what
