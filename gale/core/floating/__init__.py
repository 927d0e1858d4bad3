"""Decides which load balancer answers for each floating address, and when.

The log records the holder of each address, which the leader chooses (assignment.py). The holder also needs a short
lease from the leader (lease.py), so that two load balancers never answer at once, even if one is paused or cut off.
Without a quorum there are no leases, and a load balancer takes the addresses that nobody answers for. In both cases
the best candidate wins (ranking.py), judged by what each load balancer reports to reach (evidence/). On each machine,
one state machine turns all of this into the decision to answer or not (address_state.py).

The survivor of a pair takes over sooner if its partner is silent on every link (pair.py). In larger clusters, the
leader is kept away from the holders (leader_placement.py), so that a failover needs no election.

A new holder has to inform its neighbours by ARP or neighbour discovery, which announcements.py schedules. It also needs
the flows of the previous holder (flow_sharing.py). A planned move waits for those (confirmation.py), and so does a
standby's readiness (standby_readiness.py).
"""
