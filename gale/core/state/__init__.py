"""Defines the replicated state (cluster_state.py), and the commands of the Raft log that change it (commands.py).

A state is immutable. A rule records its changes in a draft (state_builder.py), from which the next state is built.
"""
