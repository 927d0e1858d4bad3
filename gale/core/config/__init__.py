"""Defines the entries of the shared configuration: services, members, checks, listed nodes and floating addresses.

Each key is declared once, as a field of a frozen dataclass (keys.py). Reading, validation, export, hashing and encoding
follow from that declaration, so lb.toml, the API and the log all apply the same rules. service.py, check.py and
listed_node.py have the keys, and gale/core/config/shared_config.py puts the entries together into a whole
configuration.

The replicated state is built from these definitions, so nothing here imports it. gale/core/changes/ applies a change.
"""
