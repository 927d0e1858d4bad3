"""Implements the replicated log on top of PySyncObj 0.3.17. No other package imports that library.

The library provides the core of Raft: terms, elections and the replication of entries. gale does not fork it. It
replaces the parts around it, because the originals can lose acknowledged commands and unpickle what a peer sends: the
transport, the journal and the snapshots. It also adds what the library lacks, such as pre-vote, learners, and safe
changes to the list of load balancers. Everything runs on gale-lb's event loop. The network and the disk are behind
small interfaces, so the simulator in tests/sim runs this very code.

Start with consensus.py, the interface for the controller. replica.py connects the library with the cluster's state, and
voting.py adds to its elections. transport.py carries messages over tcp.py and udp.py, and corrects them by the rules in
append_entries.py. journal.py and snapshots.py keep the log on the disk. comparison.py and recovery.py detect and repair
a state that has diverged or is obsolete. leases.py exchanges the leases of floating addresses over the same
connections. liveness.py distinguishes a dead machine from a starved daemon, for both elections and leases.
"""

# The library replaces socket.inet_ntop by a function for Windows, on every system. The original is restored here.
import _socket
import socket

from gale.runtime.imports import hidden

with hidden("cryptography"):  # Only the library's own transport would use it.
    import pysyncobj.syncobj  # noqa: F401  it replaces the function when it is imported

socket.inet_ntop = _socket.inet_ntop
