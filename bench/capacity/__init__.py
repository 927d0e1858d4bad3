"""Measures how much traffic one core of each load balancer can carry.

      core 0: clients, servers, the switch and gale's standbys       core 1: the contestant whose turn it is

Real clients and servers need more CPU time than a load balancer, so a BPF program plays them all (reflector.py). Each
contestant has a machine of its own (machines.py), and they take short turns (turns.py) in every case (cases.py). A
figure is the work that arrived, divided by the CPU time of that machine's packet threads and daemon (results.py).
bench/results/README.md describes the method.
"""
