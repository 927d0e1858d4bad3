"""Decisions about floating addresses: holders, leases, and shared flows."""
