"""Decides what one load balancer concludes about the health of nodes and members.

Start with tracker.py. Its HealthTracker takes every observation, such as a heartbeat or the result of a probe, and
turns them into this load balancer's votes for the Raft log. The other modules are the tracker's parts, one for each
mechanism. Nothing here reads a clock, opens a socket or logs, so the simulator runs exactly this code. The probes
themselves are sent by gale/lb/checks/.
"""
