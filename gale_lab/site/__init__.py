"""Adds what `gale-lab up --site` needs to resemble a production network.

A plain lab is forgiving: its clients are on the load balancers' link, and nothing is filtered. A site has clients
behind two routers and a routing table for each interface of a load balancer (routing.py), firewalls that drop by
default (firewalls.py), and a switch that forgets MAC addresses quickly (switch.py). It also runs two programs that gale
has to coexist with: an SSH server on the load balancers (sshd.py), and a router that probes addresses (prober.py).
build.py applies all of this to a network that is already built.
"""
