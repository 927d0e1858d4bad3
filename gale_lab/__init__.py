"""Runs a whole gale cluster on one machine, for `gale-lab`, the end-to-end tests and the benchmarks.

Every machine of a lab (load balancer, node, client or router) is a network namespace, called an instance. Its
interfaces are veth pairs that lead to bridges in one more namespace, the switch. The instances run the real gale-lb and
gale-node, with real BPF programs.

topology.py and options.py describe a lab as pure values: its machines, addresses and configuration files. network.py
builds the network, processes.py starts and stops the programs, and cluster.py combines them in the class Lab. There is
no daemon. Everything that a lab knows is in its directory (store.py), so any process can continue with a lab that
another one built, or remove it after a crash. faults.py injects failures, clients/ has the programs that send and serve
requests, site/ adds routers and firewalls, and demo/ is `gale-lab demo`.
"""
