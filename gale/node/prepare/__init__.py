"""Prepares a node's machine for direct server return (modes l2 and l3), and restores it afterwards.

Such a node needs the service addresses on its loopback interface, and sysctls that keep it from answering ARP for them.
In mode l3 it also needs BPF programs that unwrap tunnelled packets and clamp the MSS. docs/NODES.md describes
this for operators.

`survey.py` reads the machine, and the pure functions in `requirements.py` and `plan.py` decide what to change.
`configurator.py` makes each change after `undo_log.py` has recorded it, using the model in gale/linux/host/.
`preparer.py` repeats this whenever a load balancer sends a new configuration or an address is removed, and every few
seconds for other repairs.
"""
