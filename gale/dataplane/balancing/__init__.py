"""Writes the maps from which the packet path chooses a connection's node: slots, affinity, ejections and limits."""
