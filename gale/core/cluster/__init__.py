"""Decides which load balancers form the cluster, and when the others may continue without one.

The list of load balancers is either in the log (roster.py) or written into each lb.toml (membership.py).
"""
