"""Implements the management API that gale-ctl calls. Any load balancer answers for the whole cluster.

Each topic has a class of methods, and service.py joins them into one gRPC service. Queries read the local copy of the
replicated state. If they need data that only each load balancer has, such as counters or flows, they collect it through
gale/rpc/fanout.py. Changes are validated here, committed to the Raft log with their author (gale/rpc/audit.py), and
answered after the commit.

These methods share the event loop with the leases of floating addresses, so long loops yield regularly and slow work
runs in a thread.
"""
