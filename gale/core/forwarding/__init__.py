"""Describes what the kernel's maps must hold, and plans the writes to them.

A state yields a view with its slot tables and bans (view.py), and plan.py turns two views into a sequence of writes.
"""
