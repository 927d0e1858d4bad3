"""Finds the IP versions for which a service has no member, although it has members.

Such a service looks healthy, because its members pass their checks, and yet some or all of its clients get nothing.
"""

from gale.core.config.service import Service, ip_version
from gale.core.forwarding.view import ipv6_table
from gale.core.state.cluster_state import ClusterState


def why_clients_are_unserved(state: ClusterState, service: Service) -> str:
    """Return which clients of a service get no member because of IP versions, or an empty string if there are none."""
    name = service.name
    table, table6 = state.tables.get(name), state.tables.get(ipv6_table(name))
    if table and table6 and bool(table.numbers) != bool(table6.numbers):
        version = 6 if table.numbers else 4
        return (
            f"service {name} has no healthy member with an IPv{version} address, so its IPv{version} clients get no"
            f" answer: add such a member, or remove the service's IPv{version} address"
        )
    shared = state.shared
    # Ordinary services that have merely failed may have thousands of members, which need not be examined.
    if state.slot_owners(name) or not (6 in service.node_versions or shared.has_ipv6_only_nodes or state.answers):
        return ""
    missing = {state.missing_version(service, member.node.info) for member in state.members_of(service) if member.node}
    # A record of the wrong version becomes no member, and is in the log only if another service uses it.
    answers = (state.answers.get(shared.hostname_of(node)) for node in shared.written.by_name[name].by_node)
    versions = {ip_version(address) for answer in answers if answer for address in answer.addresses}
    missing.update(0 if version in service.node_versions else service.node_versions[0] for version in versions)
    if not missing or 0 in missing:
        return ""
    remedy = 'set tunnel = "ipv6"' if service.mode == "l3" else "add a member that has one"
    return f"no member of service {name} has an IPv{max(missing)} address, so its clients get no answer: {remedy}"
