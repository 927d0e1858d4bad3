"""Floating addresses in gale-lb: leases, routes, and the flows that load balancers share."""
