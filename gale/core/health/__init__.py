"""Decides which nodes and members are healthy.

Each load balancer forms its own opinion from heartbeats and probes (checks/), and proposes it to the log as a vote.
Every replica then counts the votes on nodes (node_health.py) and on members (member_health.py), and the majority
decides who receives traffic. electorate.py says whose votes count.
"""
