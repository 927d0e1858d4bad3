"""Serves a testbed with nginx or nftables, on one machine."""

from bench.sustained.testbed import Service, Testbed
from bench.sustained.workloads import TIMEOUT_S
from e2e.comparison.hosts import Host
from e2e.comparison.programs import Nginx

NGINX_SESSIONS = {
    "one-way": "proxy_responses 0; proxy_timeout 1s;",
    "exchange": "proxy_timeout 2s;",
    "lasting": "",
    "tcp": "",
}
NGINX_QUESTIONS = f"proxy_responses 1; proxy_timeout {TIMEOUT_S}s;"


def start_nginx(testbed: Testbed) -> None:
    """Tell nginx when each kind of session ends. By default, it would keep every socket for ten minutes."""
    host = _host_with_addresses(testbed)
    host.shell("sysctl net.ipv4.ip_local_port_range='1024 65535'")
    servers = []
    for number, service in enumerate(testbed.services):
        source = f"10.77.2.{65 + number}"  # Otherwise, all services would share the UDP ports of one address.
        host.shell(f"ip address add {source}/24 dev private")
        servers.append(_nginx_server(service, source))
    # A worker may be limited to 20,000 files, and each lasting flow needs one.
    workers = 6 if any(service.workload.kind == "lasting" for service in testbed.services) else 2
    head = f"worker_processes {workers}; events {{ worker_connections 60000; multi_accept on; }}"
    Nginx(host).start(f"{head} stream {{ {' '.join(servers)} }}")


def _nginx_server(service: Service, source: str) -> str:
    workload = service.workload
    options = "udp rcvbuf=4m sndbuf=4m" if workload.protocol == "udp" else "backlog=4096"
    return (
        f"server {{ listen {service.address}:{workload.port} reuseport {options}; proxy_bind {source};"
        f" proxy_pass {service.server.private}:{workload.port}; {NGINX_SESSIONS.get(workload.kind, NGINX_QUESTIONS)} }}"
    )


def start_nftables(testbed: Testbed) -> None:
    """Translate both addresses, as gale does, with the default settings of connection tracking."""
    host = _host_with_addresses(testbed)
    servers = ", ".join(f"{service.address} : {service.server.private}" for service in testbed.services)
    rules = f"""table ip balancer {{
        chain to_servers {{ type nat hook prerouting priority dstnat; dnat to ip daddr map {{ {servers} }}; }}
        chain from_here {{ type nat hook postrouting priority srcnat; ct status dnat snat to {host.ip}; }}
    }}\n"""
    host.shell("sysctl net.ipv4.ip_forward=1; nft -f -", rules)


def _host_with_addresses(testbed: Testbed) -> Host:
    (lb,) = testbed.topology.lbs
    host = Host(testbed.lab, lb.name)
    for service in testbed.services:
        host.shell(f"ip address add {service.address}/24 dev public")
    return host


RIVALS = {"nginx": start_nginx, "nftables": start_nftables}
