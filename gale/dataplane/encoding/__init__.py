"""Converts addresses, next hops, timestamps and frames to and from the bytes that the packet path uses."""
