"""Netlink: interfaces, addresses, qdiscs, attached programs, and kernel events."""
