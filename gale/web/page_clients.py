"""Ranks the clients for the status page. It samples packets only on request, and visitors share each sampling."""

import asyncio
import math

import msgspec

from gale.contracts import Operator
from gale.core.flows.top_clients import MEASURES, ranking
from gale.rpc.calls import CallError
from gale.rpc.fanout import Fanout
from gale.rpc.management.flows import top_clients
from gale.rpc.to_dict import to_dict
from gale.rpc.v1 import api_pb2 as pb
from gale.web.commands import HEADER, JSON
from gale.web.http import Request, Response

CLIENTS_SHOWN = 10
REST_S = 2.0  # The next sampling begins no earlier than this after the end of the last.


class PageClients:
    """PageClients answers /clients.json, for visitors who may see the addresses of clients."""

    def __init__(self, operator: Operator, fanout: Fanout) -> None:
        self._operator = operator
        self._fanout = fanout
        self._latest: tuple[str, asyncio.Task[Response]] | None = None  # the service, and its sampling
        self._next_s = -math.inf

    async def answer(self, request: Request) -> Response:
        if request.headers.get(HEADER) != "1":  # Other sites cannot make a visitor's browser send it.
            return Response(f"only the status page may start a sampling: the header {HEADER}: 1 is missing\n", 403)
        service = request.query.get("service", "")
        if self._latest is None or asyncio.get_running_loop().time() >= self._next_s:
            self._latest, self._next_s = (service, asyncio.create_task(self._sample(service))), math.inf
        sampled, sampling = self._latest
        if sampled != service:
            return Response("the last sampling was for other services: try again in a few seconds\n", 429)
        return await asyncio.shield(sampling)

    async def _sample(self, service: str) -> Response:
        try:
            request = pb.GetTopClientsRequest(service=service, limit=3 * CLIENTS_SHOWN)
            parts = list(map(to_dict, await top_clients(self._operator, self._fanout, request)))
        except CallError as error:
            return Response(f"{error}\n", 400)
        finally:
            self._next_s = asyncio.get_running_loop().time() + REST_S
        data = {
            "samples": sum(part["samples"] for part in parts),
            "errors": {part["address"]: part["error"] for part in parts if part["error"]},
            "rankings": {by: ranking(parts, by, CLIENTS_SHOWN) for by in MEASURES},
        }
        return Response([msgspec.json.encode(data)], kind=JSON)
