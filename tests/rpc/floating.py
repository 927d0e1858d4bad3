"""Provides a configuration with a floating address."""

from dataclasses import replace

from gale.core.config.shared_config import FloatingAddress
from gale.core.state.commands import Assign
from gale.runtime.clock import SystemClock
from tests.rpc.box import ADDRESS, SHARED, Box
from tests.support.timeouts import eventually

PUBLIC, SOURCE, OTHER = "203.0.113.10", "192.168.1.110", "127.0.0.1:9091"
TERM = 0
"""The entries of the in-memory log all have this term."""
FLOATING = replace(SHARED, floating=(FloatingAddress((PUBLIC,), (SOURCE,)),))


async def assign(box: Box, holder: str = ADDRESS) -> None:
    """Assign the floating address to a load balancer, as soon as the log has the address."""
    await eventually(lambda: PUBLIC in box.consensus.state.floating)
    index = box.consensus.state.floating[PUBLIC].index
    await box.consensus.propose(Assign(0, PUBLIC, index, holder, TERM, True, "it is new"))


def grant_lease(box: Box, for_ms: int = 60_000) -> None:
    box.consensus.leases.ends_ms[box.consensus.state.floating[PUBLIC].index] = SystemClock().monotonic_ms() + for_ms
