"""Provides a configuration with a floating address."""

from dataclasses import replace

from gale.core.config.shared_config import FloatingAddress
from tests.rpc.box import SHARED

PUBLIC, SOURCE, OTHER = "203.0.113.10", "192.168.1.110", "127.0.0.1:9091"
TERM = 0
"""The entries of the in-memory log all have this term."""
FLOATING = replace(SHARED, floating=(FloatingAddress((PUBLIC,), (SOURCE,)),))
