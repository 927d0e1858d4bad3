"""Writes and takes apart addresses of the form "HOST:PORT" that have been validated already."""


def host_of(address: str) -> str:
    """Return the host without the port."""
    return address.rpartition(":")[0]


def split_host_port(address: str) -> tuple[str, int]:
    """Return the host and the port, as the socket module takes them."""
    host, _, port = address.rpartition(":")
    return host, int(port)


def with_port(host: str, port: int) -> str:
    """Write a name or an address with a port, if that is not 0. An IPv6 address then needs brackets."""
    if not port:
        return host
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
