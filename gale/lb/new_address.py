"""A load balancer by itself follows its machine to a new address, such as one from DHCP.

Ports, checks, flows and the log all have the old address, so gale-lb starts again. Where a list of load balancers or a
certificate names the address, only the operator can change it.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

import structlog

from gale.config import LbConfig
from gale.errors import GaleError
from gale.linux.netlink.interfaces import interface_addresses

log = structlog.get_logger()

LOOK_S = 1.0


class NewAddressError(Exception):
    """gale-lb has stopped in order, and has to start again."""


async def watch_address(config: LbConfig, ip: str, read_config: Callable[[], LbConfig]) -> None:
    """Raise NewAddressError when the private interface has other addresses in the place of `ip`."""
    while True:
        await asyncio.sleep(LOOK_S)
        with suppress(GaleError):  # the data plane reports the lost interface or address meanwhile
            present = await asyncio.to_thread(interface_addresses, config.private_interface)
            if present and ip not in present:
                await asyncio.to_thread(read_config)  # a start with a broken file would end gale-lb
                log.warning("this machine has a new address: gale-lb starts again", before=ip, address=present[0])
                raise NewAddressError
