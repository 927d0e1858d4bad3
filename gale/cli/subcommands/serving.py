"""Waits until a service that was just set serves its clients, and otherwise finds out why it does not."""

import asyncio
import time
from dataclasses import dataclass

from gale.cli.command import Session
from gale.cli.progress import progress
from gale.core.text.listing import join_some
from gale.errors import RemoteError
from gale.rpc.v1 import api_pb2 as pb

FIRST_CHECKS_S = 60.0  # Even a long --timeout waits no longer. New members are checked without pauses.
POLL_S = 0.1
CHECKING = "its health check has not confirmed it yet"


@dataclass(frozen=True, slots=True)
class Serving:
    """Serving describes whether a service works. `reasons` also names the members that are out while others serve."""

    works: bool
    summary: str
    reasons: tuple[str, ...] = ()
    is_settled: bool = True  # Waiting a few seconds longer would not change it.


async def wait_until_serving(session: Session, name: str) -> Serving:
    """Wait until every member has passed or failed its first checks, and a load balancer answers for the address."""
    end_s = time.monotonic() + min(FIRST_CHECKS_S, session.patience_s)
    with progress(f"waiting for the first checks of service {name}"):
        while True:
            try:
                (service,) = (await session.ask("GetServices", pb.GetServicesRequest(name=name))).services
                addresses = (await session.ask("GetAddresses", pb.GetAddressesRequest())).addresses
            except RemoteError as error:  # The change is committed nevertheless.
                return Serving(False, f"whether service {name} serves clients is unknown", (str(error),))
            serving = describe(service, list(addresses))
            if serving.is_settled or time.monotonic() >= end_s:
                return serving
            await asyncio.sleep(POLL_S)


def describe(service: pb.ServiceStatus, floating: list[pb.AddressStatus]) -> Serving:
    """Describe a service from its status and that of the floating addresses."""
    healthy = 0
    members_by_reason: dict[str, list[str]] = {}
    is_settled = True
    for share in service.shares:
        is_checking = share.awaits_check or (share.phase == "joining" and not share.reason)
        is_settled &= not is_checking
        if reason := share.reason or (CHECKING if is_checking else ""):
            members_by_reason.setdefault(reason, []).append(share.member or share.node)
        elif share.phase == "routing":
            healthy += 1
        else:
            members_by_reason.setdefault(f"it is {share.phase}", []).append(share.member or share.node)
    reasons = [f"{join_some(members)}: {reason}" for reason, members in members_by_reason.items()]
    if not service.shares:
        reasons.append(f"it has no members: add servers with gale-ctl member add {service.name} ADDRESS")
    unheld = [
        address
        for status in floating
        for address in (*status.public, *status.in_use)
        if address in service.addresses and not status.lease_ms
    ]
    if unheld:
        reasons.append(f"no load balancer answers for {join_some(unheld)}: see gale-ctl address list")
    if service.bypass:
        reasons.append(f"it has bypass = true, and {healthy} of {len(service.shares)} members are healthy")
    works = bool(healthy and service.routing) and not unheld and not service.bypass
    summary = f"is ready, with {healthy} of {len(service.shares)} members healthy"
    if unchecked := [share.member or share.node for share in service.shares if share.unchecked]:
        summary += f", but only gale-node reports on {join_some(unchecked)}: give the service a check of its port"
    summary = f"service {service.name} {summary if works else 'does not serve clients yet'}"
    return Serving(works, summary, tuple(reasons), is_settled and not unheld)
