"""Reads, ends, replicates and migrates the connections that the packet path tracks.

In mode l4 the packet path keeps each flow in two tables: `flows` finds it for a client's packet, and `returns` holds
the return path for a node's reply. Modes l2 and l3 keep no flows, except for the pinned connections that must stay on a
node after their slot has moved. The packet path writes these tables at any time. Python therefore reads them in slices
(table.py), and removes or adds live flows by running small BPF programs that take the entries' locks.

admin.py lists and counts flows for operators. ending.py is the only place that ends flows: classifier.py and idle.py
decide which ones, and client_resets.py and server_resets.py reset both ends. sharing.py exports and imports flows so
that they survive the move of a floating address. migration.py copies them into new tables after an upgrade or a change
of size, and cleanup.py removes what only old connections have needed.
"""
