"""Serves nodes that run on the load balancer's own machine, and clients that do not arrive at the public interface.

XDP only sees packets that come in through an interface. TC filters (bpf/entry/hairpin.c) therefore redirect those other
packets into a veth pair, whose far end runs the same XDP program as the public interface. `pair.py` creates and repairs
the pair, and `hairpin.py` fills the maps and says which filters are needed. Only mode l4 uses the hairpin, and other
traffic is unaffected if it cannot be set up.
"""
