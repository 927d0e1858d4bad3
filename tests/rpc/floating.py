"""Provides a configuration with a floating address, and runs gale-ctl inside the test process."""

import asyncio
from dataclasses import replace

from click.testing import CliRunner, Result
from structlog.testing import capture_logs

from gale.cli.ctl import main
from gale.core.shared_config import FloatingAddress
from tests.rpc.box import SHARED, Box

PUBLIC, SOURCE, OTHER = "203.0.113.10", "192.168.1.110", "127.0.0.1:9091"
TERM = 0
"""The entries of the in-memory log all have this term."""
FLOATING = replace(SHARED, floating=(FloatingAddress((PUBLIC,), (SOURCE,)),))


async def ctl(box: Box, *words: str) -> Result:
    with capture_logs():  # the load balancer would log into the output
        return await asyncio.to_thread(CliRunner().invoke, main, [*words, "--server", str(box.api)])
