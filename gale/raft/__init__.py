"""The replicated log, on top of PySyncObj 0.3.17. No other package imports the library.

consensus.py    the interface for the controller        replica.py         the library's object and the cluster's state
voting.py       elections                               prevote.py         the vote before an election
transport.py    messages between load balancers         append_entries.py  corrections to the library's protocol
journal.py      the log on the disk                     journal_format.py  its file format
comparison.py   digests of the state, and peers' ones   recovery.py        a failing disk, and a diverged state
"""

# The library replaces socket.inet_ntop by a function for Windows, on every system. The original is restored here.
import _socket
import socket

import pysyncobj.syncobj  # noqa: F401  it replaces the function when it is imported

socket.inet_ntop = _socket.inet_ntop
