"""Renews the node's certificate at any load balancer that has the authority's key."""

import asyncio
from collections.abc import Iterable
from datetime import datetime

from gale.config.node import NodeTls
from gale.core.text.host_port import host_of
from gale.errors import RemoteError
from gale.net.certificate_files import read_certificates, why_unusable
from gale.net.certificates import DAYS
from gale.net.joining import RenewalRequest, ask
from gale.net.renewal import extends, is_due, replace_certificate, require_replaceable
from gale.net.tls import Credentials


async def renew_if_due(tls: NodeTls, own: Credentials, load_balancers: Iterable[str], now: datetime) -> None:
    """Ask one load balancer after the other for a new certificate, if it is time. Raises GaleError.

    `load_balancers` has the "HOST:PORT" at which each receives checks. The authority's certificate is replaced as well,
    because load balancers extend it.
    """
    require_replaceable(tls.cert)
    present = read_certificates(tls.cert)[0]
    if not is_due(present, now, DAYS):
        return
    errors, request = [], RenewalRequest(accepts_any_begin=True)
    for address in load_balancers:
        try:
            reply = await ask(f"{host_of(address)}:{tls.join_port}", own.client_context(), request)
        except RemoteError as error:
            errors.append(str(error))
            continue
        if not extends(reply.certificate.encode(), present, now):
            errors.append(f"{address}: its new certificate is no better: compare the clocks of both machines")
            continue
        if reason := why_unusable(reply.authority.encode(), reply.certificate.encode(), own.pem()[2], now):
            errors.append(f"{address}: its new certificate was not stored, because {reason}")
            continue
        await asyncio.to_thread(replace_certificate, tls.ca, reply.authority.encode())
        await asyncio.to_thread(replace_certificate, tls.cert, reply.certificate.encode())
        return
    raise RemoteError(f"it expires on {own.valid_until:%Y-%m-%d}, and no load balancer renews it: {'; '.join(errors)}")
