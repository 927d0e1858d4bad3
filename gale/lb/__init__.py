"""Assembles and runs gale-lb, the daemon of one load balancer.

host_resources.py acquires the machine's interfaces and ports. load_balancer.py builds the Raft replica, the data plane
and the features, and connects them. loop/controller.py then runs one control loop, which takes a step every 50 ms and
after each commit. In each step, the reconciler writes the committed state to the kernel, and the controller proposes
what this load balancer has observed.

Everything optional is a Feature (loop/feature.py) that the controller steps without knowing what it does. Each other
folder holds the features of one subject, such as health checks, floating addresses or edits of lb.toml. The decisions
themselves are pure functions in gale/core. This package gives them the time and the state, and acts on their results.
"""
