"""Operator commands (drain, ban, weight and so on), applied to the next state. A part of apply.py.

Commands are idempotent: a script may repeat them. A command that changes something is recorded as an event with the
operator's name and reason.
"""

from collections.abc import Mapping
from dataclasses import replace

from gale.core.access.bans import ban_clients
from gale.core.commands import (
    AddressCommand,
    AdminCommand,
    Admit,
    AuditInfo,
    Ban,
    BanClients,
    Command,
    Configure,
    Drain,
    DrainLoadBalancer,
    Expel,
    HandOver,
    MoveAddress,
    Noted,
    Rekey,
    RemoveNode,
    Restore,
    SetWeight,
    Unban,
    WireGuardCommand,
)
from gale.core.outcome import Applied, Outcome, Rejected
from gale.core.state import ClusterState, Floating, Node, NodeInfo, Phase
from gale.core.state_builder import StateBuilder
from gale.core.versions import (
    ADMIN_COMMANDS_SINCE,
    AGENTLESS_SINCE,
    BACKUP_SINCE,
    BAN_OWNERS_SINCE,
    CLIENT_BANS_SINCE,
    FLOATING_SINCE,
    LEAVING_SINCE,
    REMOVE_NODE_SINCE,
    WIREGUARD_SINCE,
    Version,
)
from gale.core.wireguard.nodes import apply_wireguard_command

WEIGHT_MAX = 1_000
BAN_MAX_MS = 366 * 24 * 3_600_000
BAN_TOO_LONG = "a ban lasts a year at most, or until it is lifted"
WHO_MAX, WHY_MAX, WORDS_MAX = 120, 200, 200

SINCE: Mapping[type[AdminCommand], Version] = {
    **dict.fromkeys((Ban, Unban, SetWeight, HandOver, Noted), ADMIN_COMMANDS_SINCE),
    **dict.fromkeys((MoveAddress, DrainLoadBalancer), FLOATING_SINCE),
    **dict.fromkeys((Admit, Rekey, Expel), WIREGUARD_SINCE),
    BanClients: CLIENT_BANS_SINCE,
    RemoveNode: REMOVE_NODE_SINCE,
}


def operator_name(command: Command) -> str:
    """The operator's name; empty if the command has none, or comes from a load balancer."""
    return command.given.who[:WHO_MAX] if isinstance(command, AdminCommand | Configure | Restore) else ""


def truncate_texts(order: AdminCommand) -> AdminCommand:
    """The command with its texts cut to the length that events show.

    The load balancer that takes the command cuts them before they enter the log. An older one may have logged longer
    texts, so `apply_admin_command` cuts them again."""
    order = replace(order, given=AuditInfo(order.given.who[:WHO_MAX], order.given.why[:WHY_MAX]))
    if isinstance(order, Noted):
        order = replace(
            order,
            subject=order.subject[:WORDS_MAX],
            before=order.before[:WORDS_MAX],
            after=order.after[:WORDS_MAX],
            cause=order.cause[:WORDS_MAX],
        )
    return order


def why_command_unsupported(state: ClusterState, order: AdminCommand) -> str:
    """Why a command must not enter the log yet; empty if it may."""
    if isinstance(order, BanClients) and (order.owner or order.listed):
        return state.why_unsupported(BAN_OWNERS_SINCE)
    return state.why_unsupported(SINCE.get(type(order), (0, 0)))


def without_unsupported_fields(state: ClusterState, info: NodeInfo) -> NodeInfo:
    """What a node says of itself, without what some load balancer does not understand yet."""
    leaving = info.leaving and not state.why_unsupported(LEAVING_SINCE)
    backup = info.backup and not state.why_unsupported(BACKUP_SINCE)
    return info if (leaving, backup) == (info.leaving, info.backup) else replace(info, leaving=leaving, backup=backup)


def supports_agentless_nodes(state: ClusterState) -> bool:
    """Whether every load balancer understands a node without an agent."""
    return not state.why_unsupported(AGENTLESS_SINCE)


def apply_admin_command(draft: StateBuilder, order: AdminCommand) -> Outcome:
    """Apply one command. Rejected if it names an unknown node or load balancer, or a value out of range."""
    order = truncate_texts(order)
    if isinstance(order, HandOver):
        if order.to and order.to not in draft.load_balancers:
            return Rejected(f"no load balancer is at {order.to}")
        to = f"to be {order.to}" if order.to else "to be another one"
        draft.record("leader", draft.leader or "none", to, _cause("an operator asks for it", order.given))
        return Applied(draft.transitions())
    if isinstance(order, Noted):
        draft.record(order.subject, order.before, order.after, _cause(order.cause, order.given))
        return Applied(draft.transitions())
    if isinstance(order, AddressCommand):
        reason = _move_address(draft, order) if isinstance(order, MoveAddress) else _drain_load_balancer(draft, order)
        return Rejected(reason) if reason else Applied(draft.transitions())
    if isinstance(order, BanClients):
        reason = ban_clients(draft, order) if 0 <= order.for_ms <= BAN_MAX_MS else BAN_TOO_LONG
        return Rejected(reason) if reason else Applied(draft.transitions())
    if isinstance(order, WireGuardCommand):
        reason = apply_wireguard_command(draft, order)
        return Rejected(reason) if reason else Applied(draft.transitions())
    if isinstance(order, RemoveNode):
        reason = _remove_node(draft, order)
        return Rejected(reason) if reason else Applied(draft.transitions())
    node = draft.nodes.get(order.node)
    if node is None:
        return Rejected(f"no node is called {order.node}")
    match order:
        case Drain():
            _drain(draft, node, order)
        case Ban():
            if not 0 <= order.for_ms <= BAN_MAX_MS:
                return Rejected(BAN_TOO_LONG)
            _ban(draft, node, order)
        case Unban():
            if node.phase is Phase.BANNED:
                cause = _cause("an operator lifts its ban", order.given)
                draft.turn(node, Phase.JOINING, cause, fails=0, checks={}, banned_until_ms=None)
        case SetWeight():
            if not 0 <= order.weight <= WEIGHT_MAX:
                return Rejected(f"weight {order.weight}: 1 to {WEIGHT_MAX} is allowed, or 0 for the node's own")
            _set_weight(draft, node, order)
    return Applied(draft.transitions())


def why_not_removable(state: ClusterState, name: str) -> str:
    """Return why a node cannot be forgotten, and what to do instead. The text is empty if the node is gone."""
    node, member = state.nodes.get(name), state.mesh.get(name)
    if member and member.key:
        return f"node {name} still has a key to the WireGuard network: run gale-ctl node expel {name} first"
    if node is None:
        return ""
    if node.phase is Phase.BANNED:
        return f"node {name} is banned, and removing it would lift the ban: run gale-ctl node unban {name} first"
    if not node.phase.forwards and not any(count for by, count in node.checks.items() if by in state.voters()):
        return ""
    if node.info.agentless:
        return f"node {name} still passes its checks: run gale-ctl node drain {name} --wait first"
    return f"node {name} still checks in, and would join again: stop its gale-node first, or use gale-ctl node ban"


def _remove_node(draft: StateBuilder, order: RemoveNode) -> str:
    """Forget a node, and free its WireGuard address. Returns why the node stays; empty if it does not."""
    if reason := why_not_removable(draft.state, order.node):
        return reason
    cause = _cause("an operator removes it", order.given)
    if node := draft.nodes.get(order.node):
        draft.forget(node, cause)
    elif order.node in draft.mesh:
        draft.record(f"node {order.node}", "expelled", "forgotten", cause)
    draft.mesh = {name: member for name, member in draft.mesh.items() if name != order.node}
    return ""


def _drain(draft: StateBuilder, node: Node, order: Drain) -> None:
    if node.drained == order.on:
        return
    phase = node.phase
    node = draft.put(replace(node, drained=order.on))
    cause = _cause("an operator drains it" if order.on else "an operator ended its draining", order.given)
    if order.on and phase is Phase.ROUTING:
        draft.turn(node, Phase.DRAINING, cause)
    elif not order.on and phase is Phase.DRAINING and not node.wants_drain:
        draft.turn(node, Phase.ROUTING, cause)
    elif order.on:
        draft.record(f"node {node.info.id}", phase.value, f"{phase.value}, to be drained", cause)
    else:
        draft.record(f"node {node.info.id}", f"{phase.value}, to be drained", phase.value, cause)


def _ban(draft: StateBuilder, node: Node, order: Ban) -> None:
    until_ms = draft.clock_ms + order.for_ms if order.for_ms else None
    cause = _cause("an operator bans it", order.given)
    if node.keeps_flows:
        node = draft.put(replace(node, keeps_flows=False))
    if node.phase is not Phase.BANNED:
        draft.turn(node, Phase.BANNED, cause, checks={}, banned_until_ms=until_ms)
    elif node.banned_until_ms != until_ms:
        draft.record(f"node {node.info.id}", _ban_text(node.banned_until_ms), _ban_text(until_ms), cause)
        draft.put(replace(node, banned_until_ms=until_ms))


def _ban_text(until_ms: int | None) -> str:
    return "banned for a while" if until_ms else "banned"


def _set_weight(draft: StateBuilder, node: Node, order: SetWeight) -> None:
    if order.weight == node.ordered_weight:
        return
    changed = draft.put(replace(node, ordered_weight=order.weight))
    cause = "an operator sets its weight" if order.weight else "an operator gives it its own weight back"
    before, after = f"weight {node.weight}", f"weight {changed.weight}"
    draft.record(f"node {node.info.id}", before, after, _cause(cause, order.given))


def _move_address(draft: StateBuilder, order: MoveAddress) -> str:
    """Returns why the address cannot move there; empty if it can."""
    address = next((each for each in draft.floating_addresses if order.address in each.floats), None)
    address = address or draft.shared.ranged.get(order.address)
    if address is None:
        names = ", ".join(each.name for each in draft.floating_addresses) or "none"
        return f"{order.address} is no floating address: there are {names}"
    known = draft.load_balancers.get(order.to)
    if known is None:
        return f"no load balancer is at {order.to}"
    if order.to in draft.drained:
        return f"load balancer {order.to} is drained: end its draining first"
    if not any(address.same(theirs) for theirs in draft.state.in_force(known.shared).floating):
        return f"load balancer {order.to} has another configuration of {address.name}"
    floating = draft.floating[address.name]
    if not floating.holder:
        return f"nobody holds address {address.name} yet: the leader gives it to a load balancer first"
    if order.to == (floating.to or floating.holder):
        return ""
    cause = _cause("an operator moves it", order.given)
    if order.to == floating.holder:  # it stays; the holder may have stopped to answer, and starts anew
        draft.record(f"address {address.name}", f"to be {floating.to}", order.to, cause)
        draft.put_floating(address.name, Floating(order.to, draft.index, floating.since_ms, ordered=True))
    else:
        draft.record(f"address {address.name}", floating.holder, f"to be {order.to}", cause)
        draft.put_floating(address.name, replace(floating, to=order.to, cause=cause, ordered=True))
    return ""


def _drain_load_balancer(draft: StateBuilder, order: DrainLoadBalancer) -> str:
    """Returns why it cannot be drained; empty if it can."""
    if order.load_balancer not in draft.load_balancers:
        return f"no load balancer is at {order.load_balancer}"
    if (order.load_balancer in draft.drained) != order.on:
        draft.drained ^= {order.load_balancer}
        words = ("holds addresses", "drained") if order.on else ("drained", "holds addresses")
        cause = "an operator drains it" if order.on else "an operator ended its draining"
        draft.record(f"load balancer {order.load_balancer}", *words, _cause(cause, order.given))
    return ""


def _cause(what: str, given: AuditInfo) -> str:
    return f"{what}: {given.why}" if given.why else what
