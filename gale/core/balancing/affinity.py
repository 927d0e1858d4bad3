"""Decides with which members the clients of an l4 service with affinity stay while they have connections there."""

from dataclasses import replace

from gale.core.config.service import KEEP, PRIORITY_MAX, Service
from gale.core.forwarding.view import StickyMembers, View, table_for
from gale.core.state.cluster_state import ClusterState


def with_sticky_members(state: ClusterState, view: View) -> View:
    """Add these members to a view that has its final services and slots."""
    services = (service for service in view.services if service.affinity == "client" and service.mode == "l4")
    return replace(view, sticky={service.name: _sticky_members(state, view, service) for service in services})


def _sticky_members(state: ClusterState, view: View, service: Service) -> StickyMembers:
    """Return the owners of slots and the draining members, except where that could prolong a time with two writers.

    A backup loses its clients as soon as a better member serves. A service that sets `on_recovery` wants a single
    writer, so there a draining member keeps them only while others of its priority serve.
    """
    members, sticky = state.members_of(service), {}
    removed = {own.number for own in members if own.node and own.node.info.leaving and own.node.info.agentless}
    for version in (4, 6):
        owners = view.owners(table_for(service.name, version, view.slots))
        serving = min((member.priority for member in members if member.number in owners), default=PRIORITY_MAX + 1)
        best = serving if service.on_recovery != KEEP else 0
        for member in members:
            if member.state == "draining" and member.number not in removed and best <= member.priority <= serving:
                sticky[member.number, version] = True
        sticky |= {(number, version): False for number in owners}
    return sticky
