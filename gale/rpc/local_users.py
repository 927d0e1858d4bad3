"""Decides which users of this machine may run admin commands over TCP without a certificate."""

import asyncio
import grp
import os
import pwd
from collections.abc import Callable
from dataclasses import dataclass

from gale.linux.netlink.socket_owner import Endpoint, is_local, tcp_owner

GROUP = "gale"
"""Members of this group may run admin commands on this machine."""
REMEDY = f"use sudo, or add the user to the group {GROUP}"
REMOTE = "another machine without a certificate: run gale-ctl on a load balancer, or see docs/SECURITY.md#certificates"


@dataclass(frozen=True, slots=True)
class LocalUsers:
    """LocalUsers admits root, gale-lb's own user and members of GROUP, or everybody while `trusts_all` is true."""

    trusts_all: Callable[[], bool]

    async def refusal(self, source: Endpoint, destination: Endpoint) -> str:
        """Return a description of the caller and a remedy, if the connection may not be used for admin commands.

        The result is empty if it may, and REMOTE for another machine. A local caller that cannot be identified is
        refused.
        """
        try:
            if not is_local(source[0]):
                return REMOTE
        except OSError as error:
            return f"a caller that gale-lb cannot identify ({error.strerror}): try again, or use the local socket"
        if self.trusts_all():
            return ""
        # The user database may be on a directory server that answers slowly.
        return await asyncio.to_thread(_local_refusal, source, destination)


def _local_refusal(source: Endpoint, destination: Endpoint) -> str:
    """Look up which user owns a local connection, and apply the rules of `LocalUsers`. This may block."""
    user = tcp_owner(source, destination)
    if user is None:
        return "a local user that gale-lb cannot identify: use the local socket (api.socket in lb.toml)"
    if user in (0, os.geteuid()):
        return ""
    try:
        account = pwd.getpwuid(user)
    except KeyError:
        return f"the local user {user}: {REMEDY}"
    return "" if _is_in_group(account) else f"the local user {account.pw_name}: {REMEDY}"


def _is_in_group(account: pwd.struct_passwd) -> bool:
    """Return whether the user database has GROUP as this user's primary group or as a supplementary one."""
    try:
        return grp.getgrnam(GROUP).gr_gid in os.getgrouplist(account.pw_name, account.pw_gid)
    except (KeyError, OSError):
        return False
