"""Judges the machine that gale runs on: its interfaces, its firewall, its other programs, and its readiness."""
