"""Decides which clients are served.

There are two mechanisms. Each service can have the lists `allow` and `deny`, which are part of its configuration
(networks.py). A ban keeps a network away from all services, may expire, and is part of the replicated state.
ban_table.py stores the bans, and bans.py applies the commands that change them.
"""
