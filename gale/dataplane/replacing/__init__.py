"""Replaces the BPF programs that are forwarding with new ones, and keeps the new ones attached.

`takeover.py` performs one replacement. It works the same way whether the old programs were left by a previous gale-lb
process or belong to this one: it reuses or converts their flow tables, and then swaps the XDP program atomically, so no
packet is lost. `attachment_monitor.py` then watches the interfaces, and attaches whatever someone else has removed.
`stages.py` separates a replacement from the change of the services that has caused it. `growth.py` resizes maps.

The programs themselves are loaded by gale/dataplane/programs/, which knows nothing about replacement.
"""
