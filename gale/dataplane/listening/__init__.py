"""Decides which packets are gale's: it turns services into listeners, and writes the maps in which those are found.

services.py derives this machine's listeners, and listeners.py numbers them. The result is the directory (directory.py),
which directory_map.py encodes for the packet path. The other files write what a listener refers to, such as access
lists and TLS server names.
"""
