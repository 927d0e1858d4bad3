"""Validates, shortens and redacts the names, addresses and other texts that people write and read."""
