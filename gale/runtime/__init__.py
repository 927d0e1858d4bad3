"""Provides what gale needs as a process: clocks, background work, logging, safe files, signals and systemd."""
