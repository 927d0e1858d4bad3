"""Decides which of a service's healthy members get its new connections."""
