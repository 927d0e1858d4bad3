"""Starts a repair when the kernel reports that an address or a route of the kinds that gale adds may be gone."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import closing
from socket import htonl, htons

from gale.linux.netlink import constants as nl
from gale.linux.netlink.events import ChangeAlarm
from gale.linux.netlink.socket_filter import JUMP_IF_EQUAL, LOAD_BYTE, LOAD_HALF, LOAD_WORD, RETURN

GATHER_S = 0.05
"""A repair waits this long, so that one is enough for a flush. `ip address flush` fails if addresses keep returning."""
PAUSE_S = 1.0
"""Repairs are at least this far apart, so that a program which keeps removing an address cannot keep gale busy."""

_GROUPS = (5, 7, 9, 11)  # These report the addresses and routes of both IP versions.
_LOOPBACK_INDEX = 1
# These are offsets in a message. The kernel puts a route's destination directly after its table.
_KIND, _ADDRESS_INTERFACE, _ROUTE_PROTOCOL, _ROUTE_TYPE, _ROUTE_DESTINATION = 4, 20, 21, 23, 40
_ACCEPT, _DROP = (RETURN, 0, 0, 0xFFFF), (RETURN, 0, 0, 0)
_FILTER = (
    # Ignore new addresses, because routed floating addresses are renewed twice a second.
    (LOAD_HALF, 0, 0, _KIND),
    (JUMP_IF_EQUAL, 0, 1, htons(nl.RTM_NEWADDR)),
    _DROP,
    # Accept the removal of an address from the loopback interface.
    (JUMP_IF_EQUAL, 0, 4, htons(nl.RTM_DELADDR)),
    (LOAD_WORD, 0, 0, _ADDRESS_INTERFACE),
    (JUMP_IF_EQUAL, 0, 1, htonl(_LOOPBACK_INDEX)),
    _ACCEPT,
    _DROP,
    # Accept local routes, also new ones, which lack gale's MTU. Link-local ones come and go with every container.
    (LOAD_BYTE, 0, 0, _ROUTE_TYPE),
    (JUMP_IF_EQUAL, 0, 4, nl.RTN_LOCAL),
    (LOAD_HALF, 0, 0, _ROUTE_DESTINATION),
    (JUMP_IF_EQUAL, 0, 1, 0xFE80),
    _DROP,
    _ACCEPT,
    # Accept static unreachable routes. That leaves out all routes of a BGP table.
    (JUMP_IF_EQUAL, 0, 3, nl.RTN_UNREACHABLE),
    (LOAD_BYTE, 0, 0, _ROUTE_PROTOCOL),
    (JUMP_IF_EQUAL, 0, 1, nl.RTPROT_STATIC),
    _ACCEPT,
    _DROP,
)


async def repair_after_removals(repair: Callable[[], Awaitable[bool]]) -> None:
    """Call `repair` once, and then after each removal, until this is cancelled. Raises OSError.

    `repair` returns False if it must be called again. Its own changes also lead to one more call, so it must change
    nothing if nothing is missing.
    """
    with closing(ChangeAlarm(_GROUPS, _FILTER)) as alarm:
        while True:
            is_done = await repair()
            await asyncio.sleep(PAUSE_S)
            if is_done:
                await alarm.wait()
            await asyncio.sleep(GATHER_S)
            alarm.has_changed()  # The repair covers these events too.
