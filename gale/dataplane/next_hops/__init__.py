"""Finds out how nodes and clients are reached: by which interface, to which MAC address, with which VLAN and MTU.

XDP bypasses the kernel's routing and neighbour tables, and asking the kernel for every packet would be too slow.
gale-lb therefore copies the answers into the maps, and updates them when the kernel reports a change through netlink,
and periodically for the changes that it does not report.

For nodes, resolver.py asks the kernel, and tracker.py decides when to ask again. egress.py finds out whether XDP can
send to an interface or has to hand packets over to TC, and path_mtu.py learns smaller MTUs from ICMP. For the
replies to clients in mode l4, client_routes.py copies the routes of the public interface.
"""
