"""Serves floating addresses (VIPs), and lets their connections survive a failover.

The log says which load balancer holds each address, and the holder also needs a short lease from the leader.
floating.py writes the end of each lease into the kernel, so that a dead or stalled gale-lb loses its addresses. Without
a quorum there are no leases, and address_keeper.py chooses the addresses instead. With `announce = "route"`, routes.py
decides whether routers send clients here. local_check.py watches a program that shares the addresses, and
address_commands.py runs the operator's command when one comes or goes.

A holder streams its flows to all other load balancers, so that any of them can continue the connections.
flow_sharing.py coordinates one FlowSender with a FlowReceiver for each peer. Before a planned move, confirmations.py
asks the target whether it has the flows. The rules are in gale/core/floating.
"""
