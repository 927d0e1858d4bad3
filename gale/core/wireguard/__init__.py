"""Makes the decisions about the WireGuard network that gale can create between load balancers and nodes.

The load balancers' public keys are in lb.toml, and those of the nodes are in the replicated log. nodes.py applies the
commands that invite a node, rotate its key or expel it, and derives the peers from the result. peers.py compares the
wanted peers with those that an interface has. The kernel is configured elsewhere, in gale/linux/netlink/.
"""
