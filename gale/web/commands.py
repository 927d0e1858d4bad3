"""Accepts drain requests from the status page.

They need TLS and an operator's certificate. A custom header, which other sites cannot set, protects against cross-site
request forgery.
"""

from urllib.parse import urlsplit

import msgspec

from gale.contracts import Operator
from gale.core.state.commands import Drain
from gale.core.state.outcome import Rejected
from gale.core.text.names import is_node_name
from gale.errors import ConsensusError
from gale.net.identities import Identity
from gale.rpc.audit import author
from gale.rpc.auth import ADMINS
from gale.web.http import Request, Response

HEADER = "x-gale-order"
JSON = "application/json"


class DrainRequest(msgspec.Struct, forbid_unknown_fields=True):
    """A DrainRequest is the JSON body of a request to drain or undrain a node."""

    node: str
    drain: bool
    why: str = ""


def may_send_commands(who: Identity | None) -> bool:
    return who is not None and who.role in ADMINS


async def handle_drain(request: Request, operator: Operator) -> Response:
    """Drain or undrain a node. A refusal is one line with the reason."""
    who = request.who
    if who is None or not may_send_commands(who):
        return Response(f"commands require a certificate of {' or '.join(sorted(ADMINS))}, and this is {who}\n", 403)
    if reason := cross_site_reason(request):
        return Response(f"{reason}: commands are accepted only from this load balancer's own page\n", 403)
    try:
        command = msgspec.json.decode(request.body, type=DrainRequest)
    except msgspec.DecodeError as error:
        return Response(f"not a valid command: {error}\n", 400)
    if not is_node_name(command.node):
        return Response(f"{command.node[:64]!r} is not a valid node name\n", 400)
    try:
        outcome = await operator.commit_command(Drain(0, command.node, command.drain, author(who, command.why)))
    except ConsensusError as error:
        return Response(f"{error}\n", 503)
    if isinstance(outcome, Rejected):
        return Response(f"{outcome.reason}\n", 409)
    return Response(f"{command.node}: {operator.state.nodes[command.node].phase}\n")


def cross_site_reason(request: Request) -> str:
    """Return why a request may come from another site's page, or an empty string if it comes from gale's own."""
    headers = request.headers
    if headers.get(HEADER) != "1" or headers.get("content-type") != JSON:
        return f"without {HEADER}: 1 and content-type: {JSON}"
    if headers.get("sec-fetch-site", "same-origin") != "same-origin":
        return f"sec-fetch-site: {headers['sec-fetch-site'][:64]}"
    origin = urlsplit(headers.get("origin", ""))
    if origin.scheme != "https" or origin.netloc != headers.get("host"):
        return f"origin: {headers.get('origin', 'none')[:64]}"
    return ""
