"""Lists the kinds of service that the chaos test sends connections through."""

import json
from collections.abc import Iterable
from dataclasses import dataclass

SERVER_NAME = "chaos.example"


@dataclass(frozen=True, slots=True)
class Service:
    """A Service is one kind of service. A TCP service also has the next port, where the server speaks first."""

    name: str
    port: int
    mode: str = "l4"
    protocol: str = "tcp"
    balance: str = "hash"
    proxy_protocol: bool = False
    server_names: bool = False
    syn_cookies: bool = False
    log: bool = False

    @property
    def ports(self) -> tuple[int, ...]:
        return (self.port, self.port + 1) if self.protocol == "tcp" else (self.port,)


SERVICES = (
    Service("plain", 7000),
    Service("proxy", 7002, proxy_protocol=True),
    Service("names", 7004, server_names=True),
    Service("cookies", 7006, syn_cookies=True),
    Service("logged", 7008, log=True),
    Service("least", 7010, balance="least_connections"),
    Service("all", 7012, balance="round_robin", proxy_protocol=True, syn_cookies=True, log=True),
    Service("direct", 7014, mode="l2"),
    Service("tunnel", 7016, mode="l3"),
    Service("udp", 7020, protocol="udp"),
)


def services_toml(services: Iterable[Service]) -> str:
    """Return the input for `gale-ctl apply`."""
    lines = []
    for service in services:
        for name, port in zip((service.name, f"{service.name}-greets"), service.ports, strict=False):
            keys = {
                "name": name,
                "port": port,
                "mode": service.mode,
                "protocols": [service.protocol],
                "balance": service.balance,
                "proxy_protocol": service.proxy_protocol,
                "server_names": service.server_names and [SERVER_NAME],
                "syn_cookies": service.syn_cookies and "always",
                "log": service.log,
            }
            lines += ["[[service]]", *(f"{key} = {json.dumps(value)}" for key, value in keys.items() if value)]
    return "\n".join(lines) + "\n"
