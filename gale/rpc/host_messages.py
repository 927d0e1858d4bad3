"""Converts the API's description of a load balancer's machine to the value that the core works with."""

from gale.core.machine.hosts import Host
from gale.rpc.v1 import api_pb2 as pb


def host_from(message: pb.Host) -> Host:
    return Host(
        message.address,
        message.error,
        tuple(message.interfaces),
        tuple(message.public),
        frozenset((listener.address, listener.port, listener.protocol) for listener in message.sockets),
        dict(message.flows),
        {kind: int.from_bytes(ports, "little") for kind, ports in message.filtered_ports.items()},
    )
