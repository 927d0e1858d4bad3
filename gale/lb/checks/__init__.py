"""Collects observations about nodes for the health tracker: heartbeats, and the results of probes.

The tracker in gale/core/health/checks/tracker.py makes all decisions about health. This package does the I/O for it. It
receives heartbeats (heartbeats.py), paces the probes that the tracker has planned (node_checks.py, schedule.py), sends
them (prober.py), and proposes the tracker's votes. Probes share the event loop with Raft and the leases, so all long
work here yields often.

Two modules only measure, for operators. path_mtu.py finds nodes that large packets do not reach, and source_checks.py
finds members that turn the clients' source address away.
"""
