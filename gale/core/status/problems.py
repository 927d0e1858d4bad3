"""Declares every kind of problem that gale-lb reports, with its remedy.

A Condition with the severity PROBLEM names its kind by its code. docs/reference/problems.md is generated from this
table.
"""

from collections.abc import Mapping
from typing import NamedTuple

from gale.core.machine.installation import READ_LOG


class ProblemKind(NamedTuple):
    """A ProblemKind says what a problem means and what to do about it, in plain text for a terminal."""

    meaning: str
    remedy: str
    manual: str = ""  # This section of the manual has more.
    is_harmless: bool = False  # New connections still reach a healthy member, so the verdict stays "Serving".
    is_local: bool = False  # It harms only the clients of this machine, so it is harmless on a standby.
    with_quorum: str = ""  # This further remedy needs a quorum.
    with_partner: str = ""  # This further remedy needs a quorum and another load balancer.

    def advice(self, quorum: bool = True, has_partner: bool = True) -> str:
        """Return the remedies that the cluster would accept."""
        further = (self.with_quorum, self.with_partner if has_partner else "") if quorum else ()
        return " ".join(filter(None, (self.remedy, *further)))


LOADING = "it is loading new programs for a change"
"""gale-ctl recognises by these words that waiting will help (gale/net/released_texts.py), so they must not change."""
KNOWN_BY = "the address by which nodes and the other load balancers know this one"
"""Every version reports the loss of its own address as "interfaces" with these words, so they must not change."""
_KERNEL_REMEDY = "Check the machine's memory and the limit of open files, and then run gale-ctl dataplane verify."
_FAULT_REMEDY = "Restart gale-lb, which keeps forwarding meanwhile, and report the traceback in its log as a bug."

FAILED_JOB = ProblemKind(
    "The part of gale-lb with this name cannot do its work, usually because the kernel has refused a read or a write.",
    _KERNEL_REMEDY,
)
"""This describes every code that is not in PROBLEM_KINDS. Such a code is the name of a feature of gale-lb."""

LOST_OWN_ADDRESS = ProblemKind(
    "This load balancer runs with another address than the one with which it joined.",
    "Give it the old address again.",
    "docs/RECOVERY.md#a-load-balancer-has-a-new-address",
    is_local=True,
)

PROBLEM_KINDS: Mapping[str, ProblemKind] = {
    "address command": ProblemKind(
        "A call of public_interface.address_command has failed or is slow, so clients may be sent to another machine.",
        "Read the file that the message names. gale repeats the call; with repeat = false, restart gale-lb for that.",
        "docs/HIGH-AVAILABILITY.md#address-commands",
        is_local=True,
    ),
    "address conflict": ProblemKind(
        "Another machine claims a floating address.",
        "Remove the address from that machine.",
        "docs/HIGH-AVAILABILITY.md#address-conflicts",
    ),
    "address network": ProblemKind(
        "A floating address cannot be served on the network that it belongs to.",
        "Check the interface's cable and address, and that net_interface_public lists it.",
        "docs/HIGH-AVAILABILITY.md#further-interfaces",
        is_local=True,
    ),
    "address failed": ProblemKind(
        "A floating address has left this load balancer because it did not work there. Later, this becomes a warning.",
        "Let that machine's ports use the floating addresses. Then restart its gale-lb, or move the address there.",
        "docs/HIGH-AVAILABILITY.md#choosing-the-active-machine",
        is_harmless=True,
    ),
    "address on interface": ProblemKind(
        "Another program has put a floating address on an interface, so gale prefers this load balancer for it.",
        "When you are ready to switch, stop and disable keepalived, last on this machine. Without keepalived, remove"
        " the address from the network settings.",
        "docs/PAIR.md",
        is_harmless=True,
    ),
    "answers": ProblemKind(
        "A service's new flows get no answer from its members.",
        "Begin with the cause in the message. gale-ctl capture --service NAME shows the packets.",
        "docs/TROUBLESHOOTING.md#new-flows-get-no-answer",
        is_local=True,
    ),
    "backup": ProblemKind(
        "A new cluster cannot restore its start.backup, and forwards nothing meanwhile.",
        "Remove the obstacle in the message, or delete the file.",
        "docs/RECOVERY.md#all-load-balancers-are-lost",
    ),
    "bgp session": ProblemKind(
        "A load balancer has had no BGP session for six seconds, although it had one before.",
        "Check its routing daemon and its router. If it no longer uses BGP, restart gale-lb.",
        "docs/BGP.md#the-status",
        is_harmless=True,
    ),
    "bypass": ProblemKind(
        "A service's new connections go to another program on the load balancer.",
        "Check its members with gale-ctl service show NAME. When they are healthy, remove its bypass key, if any.",
        "docs/MIGRATING.md#switching-over",
        is_harmless=True,
    ),
    "bypass without listener": ProblemKind(
        "A service is bypassed, so its clients are refused unless IPVS, a NAT rule or a local member takes them.",
        "Remove the service's bypass key, or start the other program.",
        "docs/MIGRATING.md#switching-over",
        is_local=True,
    ),
    "certificate": ProblemKind(
        "gale-lb cannot renew its certificate.",
        "Repair the file or directory in the message. Any other load balancer has a copy of ca.key.",
        "docs/SECURITY.md#automatic-renewal",
        is_harmless=True,
    ),
    "check commands": ProblemKind(
        "A node is checked by a command that this load balancer's lb.toml does not have.",
        "Add the check to that file, and reload gale-lb.",
        is_harmless=True,
    ),
    "configuration": ProblemKind(
        "The cluster has refused an edit of lb.toml.",
        "Correct what the message names, and reload gale-lb.",
        "docs/SERVICES.md#editing-lbtoml-in-a-cluster",
        is_harmless=True,
    ),
    "containers": ProblemKind(
        "A firewall blocks a published port, or gale cannot set up all that containers or routed clients need.",
        "Repair what the message names on that load balancer.",
        "docs/CONTAINERS.md",
    ),
    "connection_log": ProblemKind("The connection log cannot be read from the kernel.", _KERNEL_REMEDY, is_local=True),
    "connection_log_disk": ProblemKind(
        "The connection log cannot be written.",
        "Free some disk space, or lower connection_log.max_size.",
        is_harmless=True,
    ),
    "consensus": ProblemKind(
        "This load balancer has no quorum, or cannot follow the Raft log.",
        "Start the other load balancers, or repair the private network.",
        "docs/TROUBLESHOOTING.md#no-quorum",
    ),
    "dataplane": ProblemKind("The kernel has refused a write of the forwarding state.", _KERNEL_REMEDY, is_local=True),
    "disk": ProblemKind(
        "The Raft log or a snapshot cannot be written.",
        "Free some space in the state directory, or repair the disk.",
        "docs/TROUBLESHOOTING.md#the-disk-is-full",
        is_local=True,
    ),
    "diverged": ProblemKind(
        "This load balancer's state differs from that of the others.",
        "If a majority agrees, it copies their state by itself. Otherwise start the missing load balancers.",
        "docs/RECOVERY.md#a-replica-has-diverged",
    ),
    "dns": ProblemKind(
        "The leader cannot resolve a host name, and keeps its last addresses if it had any.",
        "Correct the name, or repair DNS on the leader.",
        "docs/SERVICES.md#servers-by-host-name",
        with_partner="gale-ctl cluster transfer lets another one do the lookups.",
        is_harmless=True,
    ),
    "ejections": ProblemKind(
        "A member passes its health check, but has accepted no connection from this load balancer for five seconds.",
        "Check that server's program and firewall, and let its health check use the service's target port.",
        "docs/SERVICES.md#retries",
        is_harmless=True,
    ),
    "fail_open": ProblemKind(
        "All nodes of a service fail their checks, and gale keeps using them.",
        "Repair whatever they all depend on.",
        "docs/HEALTH-CHECKS.md#when-all-nodes-fail",
    ),
    "floating addresses": ProblemKind(
        "gale-lb cannot renew or announce a floating address.",
        f"On that machine, see {READ_LOG}.",
        with_partner="Move its addresses away with gale-ctl cluster drain LOAD_BALANCER.",
        is_local=True,
    ),
    "filter order": ProblemKind(
        "Another program's TC filter or TCX program gets packets before gale does, and may keep them from it.",
        "Give that filter a priority above 7072, or let that program attach behind the others in TCX.",
        "docs/NETWORKS.md#other-tc-programs",
        is_local=True,
    ),
    "firewall": ProblemKind(
        "A service has no allow, so gale serves clients that this machine's firewall may be meant to keep out.",
        'Give the service an allow list, or allow = "all". If the firewall does admit everybody at that port, check'
        " that nftables is installed, because gale reads the rules with nft.",
        "docs/SERVICES.md#behind-a-firewall",
        is_harmless=True,
    ),
    "flows": ProblemKind("The kernel has refused to end flows.", _KERNEL_REMEDY, is_harmless=True),
    "socket reports": ProblemKind(
        "The table of reported l2 and l3 connections is full, so idle ones in moved slots can break.",
        "Let the present drains finish before you change more servers.",
        is_harmless=True,
    ),
    "heartbeat backlog": ProblemKind(
        "gale-lb reads the agents' heartbeats too late, so it cannot tell a dead node from a healthy one.",
        "If this lasts after all agents have connected, raise checks_timeout, or give gale-lb more CPU time.",
        "docs/PERFORMANCE.md#nodes",
    ),
    "interfaces": ProblemKind(
        "An interface is down, has lost its address, or has another XDP program.",
        "Bring the interface or its address back, or remove the other XDP program.",
        "docs/reference/files.md#automatic-repairs",
        is_local=True,
    ),
    "internal error": ProblemKind(
        "Some background work of gale-lb keeps failing with an error that gale does not expect.",
        _FAULT_REMEDY,
        is_local=True,
    ),
    "ip version": ProblemKind(
        "Some or all clients of a service get no answer, because no healthy member has the IP version that they need.",
        "Add or repair such a member, or remove the address of that version from the service.",
        "docs/SERVICES.md#ipv4-and-ipv6-members",
    ),
    "least_connections": ProblemKind(
        "More members use least connections than gale can count, so the rest get their flows by hash.",
        "Give some services another balance.",
        is_harmless=True,
    ),
    "limits": ProblemKind(
        "gale cannot count the open connections of some members, so their max_connections does not apply.",
        "Set max_connections for fewer members.",
        is_harmless=True,
    ),
    "link check": ProblemKind(
        "gale-lb cannot send the probes that show whether its links and its floating addresses work.",
        "Give gale-lb the capability CAP_NET_RAW, or raise its limit of open files.",
        is_local=True,
    ),
    "local checks": ProblemKind(
        "This load balancer's checks cannot run because of an error on its own machine, so its votes do not count.",
        "Repair what the message names on that load balancer.",
        "docs/PERFORMANCE.md#disk-network-and-open-files",
        is_harmless=True,
    ),
    "local program": ProblemKind(
        "The program that [local_check] watches on this machine fails its check, or the check cannot run.",
        "Start or repair that program, or correct [local_check] in that machine's lb.toml.",
        "docs/PAIR.md#the-local-check",
        is_local=True,
    ),
    "lost flows": ProblemKind(
        "A service loses flows, because source ports or the flow table are used up, or a member fails its clients.",
        "Apply the remedy in the message. The report ends within 15 seconds of the last loss.",
        "docs/TROUBLESHOOTING.md#some-flows-fail",
        is_local=True,
    ),
    "machine": ProblemKind(
        "The nodes are behind another interface and none answers, or the kernel refuses to create the veth pair"
        " for local traffic.",
        "Start the nodes, or set net_interface_private. For the veth pair, run modprobe veth.",
        "docs/NETWORKS.md#servers-and-clients-anywhere",
        is_local=True,
    ),
    "no log": ProblemKind(
        "This load balancer has lost its state directory, and its lb.toml names no other load balancer.",
        "Add the others to load_balancer_quorum.addresses and restart it, or remove it and let it join again.",
        is_local=True,
    ),
    "not listed": LOST_OWN_ADDRESS,
    "public address": ProblemKind(
        "A router or neighbour answers the active load balancer's own address, but not the floating address.",
        "Let that machine's switch port or cloud interface use the floating address.",
        "docs/HIGH-AVAILABILITY.md#silent-links",
        is_local=True,
    ),
    "public link": ProblemKind(
        "The public link is up, but reaches no router or neighbour, or has lost the other load balancers.",
        "Check the load balancer's switch port and VLAN.",
        "docs/HIGH-AVAILABILITY.md#silent-links",
        is_local=True,
    ),
    "raft": ProblemKind(
        "Raft keeps failing with an error that gale does not expect, so this load balancer may follow no changes.",
        _FAULT_REMEDY,
        is_local=True,
    ),
    "refused clients": ProblemKind(
        "A limit of a service has been refusing many different clients for a minute, or has admitted nobody.",
        "gale-ctl service show NAME lists the clients. Unless they are attackers, apply the remedy in the message.",
        "docs/LIMITS.md#trying-a-limit",
        is_local=True,
    ),
    "removed": ProblemKind(
        "This load balancer was removed from the cluster.",
        "Stop its gale-lb, and run gale-ctl cluster reset there.",
        "docs/CLUSTERS.md#removing-a-load-balancer",
        is_local=True,
    ),
    "replaced_state": ProblemKind(
        "This load balancer had diverged or was left out of a recovery, and has copied the cluster's state.",
        "Review the state that it has saved as replaced-TIME.backup in its state directory.",
        "docs/RECOVERY.md#a-replica-has-diverged",
        is_harmless=True,
    ),
    "routes": ProblemKind(
        "gale-lb cannot set the addresses that BGP announces.",
        "Check which routes the router has.",
        "docs/BGP.md",
    ),
    "server reach": ProblemKind(
        "This load balancer reaches no server, or fewer servers than another one does.",
        "Check that load balancer's private link and routes, and the servers if no other one reaches them.",
        "docs/HIGH-AVAILABILITY.md#choosing-the-active-machine",
        is_local=True,
    ),
    "service addresses": ProblemKind(
        "No load balancer has the address of a service.",
        "Make it a floating address, put it on an interface, or route it to the load balancers.",
        "docs/TROUBLESHOOTING.md#no-load-balancer-has-a-services-address",
    ),
    "services": ProblemKind(
        "This machine cannot carry out a change of a service, and keeps that service as it was.",
        "Give the machine what the message asks for.",
        with_quorum="gale-ctl config undo takes the change back.",
        is_local=True,
    ),
    "slow_disk": ProblemKind(
        "A write to the state directory has taken over a second. Clients are served, but changes may have to wait.",
        "Wait for a backup or snapshot to end, or check the machine's storage.",
        "docs/TROUBLESHOOTING.md#the-disk-is-slow",
        is_harmless=True,
    ),
    "source address": ProblemKind(
        "Servers answer the active load balancer's own address, but none answers the floating source address.",
        "Let that machine's switch port or cloud interface use the source address, and let the servers accept it.",
        "docs/HIGH-AVAILABILITY.md#choosing-the-active-machine",
        is_local=True,
    ),
    "source check": ProblemKind(
        "A member passes its check, but fails it from the address that its clients come from.",
        "Add that address to the server's own lists, such as pg_hba.conf, accounts or trusted proxies.",
        "docs/HEALTH-CHECKS.md#checks-from-the-source",
        is_local=True,
    ),
    "source hint": ProblemKind(
        "A member refuses the clients' source address, but only for the check's account or a bypassed service.",
        "Admit that address for the check and for the clients. Then reload gale-lb to check again.",
        "docs/HEALTH-CHECKS.md#checks-from-the-source",
        is_harmless=True,
    ),
    "two primaries": ProblemKind(
        "Several members of a service pass a check for a primary. gale keeps using the first, or all that were in use.",
        "Make the others replicas. If they are meant to be independent, remove role from the check.",
        "docs/reference/keys.md#checkrole",
    ),
    "two_leaders": ProblemKind(
        "The cluster has split into parts that each have a leader.",
        "Decide which part to keep, and follow the procedure in the manual.",
        "docs/RECOVERY.md#two-leaders",
    ),
    "verification": ProblemKind(
        "The kernel has refused a read or a write while gale verified its state.", _KERNEL_REMEDY, is_local=True
    ),
    "ways to nodes": ProblemKind(
        "A node passes its checks, but the path of client traffic to it is blocked.",
        "Let packets with the address in the message pass between the load balancer and the node.",
        "docs/HEALTH-CHECKS.md#checks-of-the-data-path",
        is_local=True,
    ),
}
