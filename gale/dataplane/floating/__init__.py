"""Makes this machine answer for the floating addresses that it holds, and tells the network where they are.

The cluster decides who holds an address (gale/core/floating/), and this package carries that out. `announcer.py` writes
the leases to the packet path, and sends gratuitous ARP and neighbour advertisements through `announcement_socket.py`.
With `announce = "route"`, `public_routes.py` offers the public addresses to a routing daemon instead. In both cases the
kernel gives an address up by itself if gale-lb hangs or dies. `public_network.py` collects evidence that the public
link and the addresses work.
"""
