"""Implements gale-kubernetes, which turns Kubernetes Services of type LoadBalancer into services of gale.

It is a process of its own beside each gale-lb, and uses only gale's public API. Every instance lists and watches
Services, Nodes and EndpointSlices (api_server.py, the only module that imports lightkube). One of them is elected to
write (election.py).

The writer translates the objects into the tables of a gale configuration with pure functions (translate.py,
addresses.py, members.py), and applies them under its own owner name (owner.py). observer.py then finds out whether
nodes really serve each Service, and status.py turns that into the Service's status and Events. Only complete lists are
translated, so an error never removes a service.
"""
