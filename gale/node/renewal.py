"""Renews the node's certificate at any load balancer that has the authority's key."""

import asyncio
from collections.abc import Iterable
from datetime import datetime

from gale.config.node import NodeTls
from gale.errors import RemoteError
from gale.net.certificate_files import read_certificates
from gale.net.joining import RenewalRequest, ask
from gale.net.renewal import is_due, replace_certificate, require_replaceable
from gale.net.tls import Credentials


async def renew_if_due(tls: NodeTls, own: Credentials, load_balancers: Iterable[str], now: datetime) -> None:
    """Ask one load balancer after the other for a new certificate, if it is time. Raises GaleError.

    `load_balancers` has the "HOST:PORT" at which each receives checks. The authority's certificate is replaced as well,
    because load balancers extend it.
    """
    require_replaceable(tls.cert)
    if not is_due(read_certificates(tls.cert)[0], now):
        return
    errors = []
    for address in load_balancers:
        try:
            reply = await ask(f"{address.rpartition(':')[0]}:{tls.join_port}", own.client_context(), RenewalRequest())
        except RemoteError as error:
            errors.append(str(error))
            continue
        await asyncio.to_thread(replace_certificate, tls.ca, reply.authority.encode())
        await asyncio.to_thread(replace_certificate, tls.cert, reply.certificate.encode())
        return
    raise RemoteError(f"it expires on {own.valid_until:%Y-%m-%d}, and no load balancer renews it: {'; '.join(errors)}")
