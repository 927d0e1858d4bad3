"""Decides when the healthy members with the best priority must not get a service's clients.

Members pass their first checks in any order, so a backup waits for the better ones until the leader gives up on them
(health/checks/backup_waits.py). With `on_recovery = "stay"`, the priority that served last counts as the best one.
"""

from dataclasses import replace

from gale.core.balancing.first_verdict import expected_members, is_undecided
from gale.core.config.service import STAY, Service
from gale.core.state.cluster_state import Choice, ClusterState, MemberState

_ANY_AGENT = MemberState("any gale-node", None, 0, 0, 1, 0, None, "unknown")  # Nothing announces an implicit member.


def choose(state: ClusterState, service: Service, released: int | None = None) -> tuple[Choice, list[MemberState]]:
    """Return a service's next choice, and the members that it waits for. The priority `released` need not wait."""
    members, owners = expected_members(state, service), state.slot_owners(service.name)
    priorities = {member.priority for member in members}
    serving = {member.priority for member in members if member.number in owners}
    healthy = [member for member in members if member.state == "routing"]
    stays, chosen, choice = service.on_recovery == STAY, None, Choice()
    if stays:  # The choice follows its member if an operator renumbers the priorities.
        last = state.choices.get(service.name, choice)
        named = {member.priority for member in members if member.name == last.member}
        chosen = min(named or (priorities & {last.priority} if last.member else serving), default=None)
        choice = choice if chosen is None else Choice(last.member, chosen, tuple(sorted(priorities - {chosen})))
    if not (service.nodes or serving or 0 in priorities):
        members.append(_ANY_AGENT)

    def rank(member: MemberState) -> int:
        return -1 if member.priority == chosen else member.priority

    def may_return(member: MemberState) -> bool:
        if member.state == "draining" and member.node:  # A restart of gale-node is no operator's wish to go back.
            return member.priority == chosen != 0 and member.node.info.leaving and not member.node.drained
        is_wanted = not serving or member.priority == chosen
        return is_undecided(state, member) or (is_wanted and member.state in ("failed", "left"))

    left = [member.state == "draining" and not may_return(member) for member in members if member.priority == chosen]
    is_sent_back = bool(left) and all(left)
    for version in (0,) if stays else state.client_versions(service):
        usable = [
            member for member in healthy if not version or (member.node and member.node.info.address_for(version))
        ]
        if best := min(usable, key=lambda member: (rank(member), member.name), default=None):
            kept = {chosen} if stays else serving
            awaited = [member for member in members if rank(member) < rank(best) and may_return(member)]
            if awaited and best.priority not in (*kept, released) and not is_sent_back:
                withheld = choice.withheld or sorted(later for later in priorities - kept if later >= best.priority)
                return replace(choice, withheld=tuple(withheld), waiting=best.priority), awaited
            if stays:
                choice = Choice(best.name, best.priority, tuple(sorted(priorities - {best.priority})))
    return choice, []
