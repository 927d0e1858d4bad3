"""Reads and changes the kernel's network configuration through netlink.

There are two clients. `client.py` and `dumps.py` pack the messages themselves (`messages.py`), which is fast enough for
thousands of route lookups on the event loop. `pyroute.py` wraps the pyroute2 library, which is more convenient but much
slower, and is used for rare changes such as attaching programs. `events.py` receives the kernel's notifications. The
other modules each answer one kind of question, or manage a WireGuard interface.
"""
