"""Calls every RPC and every HTTP route of a lab's load balancer in every role, and prints the answers as JSON.

It finds the RPCs in the protobuf descriptors and the routes in the server's list, so it includes new ones by itself.
Run it on a load balancer: python -m tests.support.every_output CERTIFICATES ADDRESS NODE_ADDRESS NAME...
"""

import asyncio
import http.client
import json
import re
import ssl
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import grpc
from google.protobuf.message_factory import GetMessageClass

from gale.rpc.v1 import api_pb2, node_pb2
from gale.web.site import COMMAND_PATH
from tests.support.timeouts import WAIT_S

CERTIFICATES = {"operator": "operator", "lb": "lb-0", "reader": "reader", "node": "node-0"}
PORTS = {api_pb2: 5555, node_pb2: 7070}
NAME_FIELDS = ("name", "node", "service", "owner")
AT_ONCE = 12  # This is below the limit of open calls from one address.


def requests(kind: Any, names: Sequence[str]) -> Iterator[bytes]:
    """Yield the empty request, one for each flag, and one for each name."""
    message = GetMessageClass(kind)
    single = [field for field in kind.fields if not field.is_repeated]
    yield b""
    for field in single:
        if field.type == field.TYPE_BOOL:
            yield message(**{field.name: True}).SerializeToString()
    if named := [field.name for field in single if field.type == field.TYPE_STRING and field.name in NAME_FIELDS]:
        for name in names:
            yield message(**dict.fromkeys(named, name)).SerializeToString()


async def rpcs(folder: Path, address: str, role: str, names: Sequence[str]) -> dict[str, str]:
    """Return the answers and errors of each method, with one character for each byte."""
    stem, turns, answers = CERTIFICATES[role], asyncio.Semaphore(AT_ONCE), dict[str, str]()
    files = (folder / name for name in ("ca.crt", f"{stem}.key", f"{stem}.crt"))
    credentials = grpc.ssl_channel_credentials(*(file.read_bytes() for file in files))

    async def call(channel: grpc.aio.Channel, method: Any) -> None:
        async with turns:
            text = ""
            for request in requests(method.input_type, names):
                running = channel.unary_stream(f"/{method.containing_service.full_name}/{method.name}")(
                    request, timeout=WAIT_S
                )
                try:
                    text += (await running.read() or b"").decode("latin-1")
                except grpc.aio.AioRpcError as error:
                    text += f"{error.code().name}: {error.details()}"
                    if error.code() is grpc.StatusCode.PERMISSION_DENIED:
                        break
                running.cancel()
            answers[method.name] = text

    for module, port in PORTS.items():
        async with grpc.aio.secure_channel(
            f"{address}:{port}", credentials, [("grpc.enable_http_proxy", 0)]
        ) as channel:
            services = module.DESCRIPTOR.services_by_name.values()
            await asyncio.gather(*(call(channel, method) for service in services for method in service.methods))
    return answers


def pages(address: str, port: int, context: ssl.SSLContext | None) -> dict[str, str]:
    def fetch(path: str, method: str = "GET") -> str:
        connection = (
            http.client.HTTPSConnection(address, port, timeout=WAIT_S, context=context)
            if context
            else http.client.HTTPConnection(address, port, timeout=WAIT_S)
        )
        connection.request(method, path)
        return connection.getresponse().read().decode()

    paths = re.findall(r"(?<= )/[\w.-]*", fetch("/no-such-path"))
    return {path: fetch(path) + fetch(path, "POST") for path in (*paths, COMMAND_PATH)}


async def main(folder: Path, address: str, node_address: str, names: Sequence[str]) -> None:
    outputs = {"anybody": pages("127.0.0.1", 5556, None), "anybody at the node": pages(node_address, 5557, None)}
    for role, stem in CERTIFICATES.items():
        context = ssl.create_default_context(cafile=folder / "ca.crt")
        context.load_cert_chain(folder / f"{stem}.crt", folder / f"{stem}.key")
        outputs[role] = pages(address, 5556, context)
    for role in reversed(CERTIFICATES):  # The commands of the last two roles change the cluster.
        outputs[role] |= await rpcs(folder, address, role, names)
    json.dump(outputs, sys.stdout)


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), sys.argv[2], sys.argv[3], sys.argv[4:]))
