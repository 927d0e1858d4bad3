"""Collects the evidence on whether a floating address would work on this load balancer.

Once a second, every load balancer probes a router or neighbour on its public link (witnesses.py), and counts the
servers that it reaches (server_reach.py). A holder also probes from the floating address itself (address_check.py),
and looks for served clients if a probe fails (traffic.py).
own_reach.py combines the results into a report, by which floating/ranking.py compares the load balancers, and
reach_conditions.py words them for the status. Nothing in this package moves an address or removes a server.
"""
