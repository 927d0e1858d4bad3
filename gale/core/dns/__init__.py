"""Turns the host names of a configuration into nodes and members.

Only the leader looks names up (gale/lb/changes/hostnames.py). tracking.py decides from its replies which addresses a
name has, and hides rotation and failures. When those addresses change, the leader proposes them, and answers.py stores
them in the state. expansion.py then derives the configuration in force, in which each address is an ordinary listed
node or member. Health checks, drains and bans therefore need to know nothing about DNS.

The owners' entries keep the names. So an answer is no revision, and appears in no export, hash or merge.
"""
