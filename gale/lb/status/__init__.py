"""Collects what the status, the metrics and the status page show beyond the replicated state."""
