"""Collects observations about nodes for the health tracker: heartbeats, the results of probes, and counts of flows.

The tracker in gale/core/checks/tracker.py makes all decisions about health. This package does the I/O for it. It
receives heartbeats (heartbeats.py), paces the probes that the tracker has planned (node_checks.py, schedule.py), sends
them (prober.py), and proposes the tracker's votes. Probes share the event loop with Raft and the leases, so all long
work here yields often.

Two modules only measure, for operators and for nodes that want to stop: drain.py counts the flows that a draining node
still has, and path_mtu.py finds nodes that large packets do not reach.
"""
