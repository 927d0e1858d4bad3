"""Keeps the replicated log sound: it limits and de-duplicates entries, compares replicas, and keeps the time."""
