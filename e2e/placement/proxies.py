"""Runs HAProxy for TCP and nginx for UDP in place of gale. They show which clients and servers should work."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from e2e.comparison.hosts import Host
from e2e.comparison.programs import HAProxy, Nginx
from e2e.placement.site import Site


def _joined(address: str, port: int) -> str:
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


@contextmanager
def serving_by_proxies(site: Site, machine: str) -> Iterator[None]:
    """Give a machine the services' addresses as keepalived would, and serve each server there at its service's port."""
    routes = [
        (_joined(front, port), _joined(back, place.port))
        for place, port in site.ports.items()
        for front, back in zip(site.addresses, place.addresses, strict=True)
    ]
    tcp = "global\n maxconn 400\ndefaults\n timeout connect 2s\n timeout client 1m\n timeout server 1m\n"
    tcp += "".join(f"listen l{n}\n bind {front}\n server s {back}\n" for n, (front, back) in enumerate(routes))
    udp = "".join(f"server {{ listen {front} udp; proxy_pass {back}; }}\n" for front, back in routes)
    host = Host(site.lab, machine)
    with ExitStack() as stack:
        for address in site.addresses if site.setup.floating else ():
            host.shell(f"ip address add {address} dev {site.public} {'preferred_lft 0' if ':' in address else ''}")
            stack.callback(host.shell, f"ip address del {address}/{128 if ':' in address else 32} dev {site.public}")
        for proxy, text in (
            (HAProxy(host), tcp),
            (Nginx(host), f"events {{ worker_connections 4096; }} stream {{ {udp} }}"),
        ):
            proxy.start(text)
            stack.callback(proxy.kill)
        yield
