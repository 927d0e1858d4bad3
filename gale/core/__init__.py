"""Makes gale's decisions, as functions from values to values.

Nothing here reads a clock, draws a random number, opens a socket or writes a log line, and only the standard library is
imported. Times and random bytes are passed in. Every load balancer therefore computes the same result from the same
input, and tests can run a whole cluster in one process.

Start with state.py, which defines the replicated state, commands.py, which defines the entries of the Raft log, and
apply.py, which computes the next state from both. The state yields a forwarding view (view.py), and plan.py turns two
views into writes to the kernel's maps. The logs of earlier releases must replay to the same state, so versions.py says
when a new rule may apply, and legacy.py keeps the behaviour of the oldest releases. pyproject.toml lists the
layers of this package, from the configuration's definitions up to the health checks.
"""
