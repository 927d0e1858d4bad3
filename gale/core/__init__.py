"""Makes gale's decisions, as functions from values to values.

Nothing here reads a clock, draws a random number, opens a socket or writes a log line, and only the standard library is
imported. Times and random bytes are passed in. Every load balancer therefore computes the same result from the same
input, and tests can run a whole cluster in one process.

Each folder has one subject. Start with state/, which defines the replicated state and the commands of the Raft log, and
with apply.py, which computes the next state from both. The rules that it applies are in the folder of their subject,
such as health/ or floating/. The logs of earlier releases must replay to the same state, so versions.py says when a new
rule may apply. pyproject.toml lists which folder may import which.
"""
