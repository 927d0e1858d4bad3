"""Contains the programs that run inside a lab: an HTTP server, a traffic generator and a status watcher.

Each of them is a process of its own, because it has to run in the network namespace of an instance. The generator
(traffic.py) and the watcher (watch.py) print what they observe as JSON lines. A Feed (feed.py) starts such a program
and collects its lines in a thread, so that a test or the demo can read them while it injects faults. All times come
from the machine's monotonic clock, which every namespace shares.
"""
