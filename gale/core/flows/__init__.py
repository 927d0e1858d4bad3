"""Decides which flows must end, and draws conclusions from the counters and records of flows."""
