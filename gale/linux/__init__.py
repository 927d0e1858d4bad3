"""Gives the rest of gale access to the Linux kernel, without knowing anything about services or clusters.

`bpf/` compiles and loads programs, and reads and writes maps. `netlink/` reads and changes interfaces, addresses,
routes and attached programs. `host/` builds on both to make changes that can be undone. Everything acts on the network
namespace of the calling thread, so a lab can run many machines in one process.
"""
