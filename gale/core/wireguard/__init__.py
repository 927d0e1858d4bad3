"""Decisions about gale's own WireGuard network: its peers, keys and addresses."""
