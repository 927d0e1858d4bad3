"""Implements gale-node, the agent that registers a backend machine with the load balancers.

`agent.py` starts the parts and stops them in order. There is one session with each load balancer (`session.py`), which
sends a steady stream of health checks. These report what `gale/net/prober.py` has found out about the local service,
and whether `prepare/` has configured the machine for direct server return. `weight_command.py` can adjust the node's
weight, and `wireguard.py` maintains the tunnel of a node that has joined by invitation. `sockets.py` reports the
connections that have to stay here when slots move. When the agent is asked to stop, it first drains the node
(`drain.py`), and then restores the machine.
"""
