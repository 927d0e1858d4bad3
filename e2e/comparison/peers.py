"""Sets up and operates the usual alternative to gale: HAProxy for TCP, nginx for UDP, and keepalived."""

import time
from collections.abc import Sequence

from e2e.comparison.hosts import Host
from e2e.comparison.product import Product, Service
from e2e.comparison.programs import HAProxy, Keepalived, Nginx
from tests.support.waiting import STARTS_WITHIN_S, until

HAPROXY_HEAD = """
global
    maxconn 1000
defaults
    mode tcp
    balance roundrobin
    timeout connect 5s
    timeout client 2h
    timeout server 2h
"""
ADVERTISEMENT_S = 0.2
"""With this interval, keepalived replaces a master after about 0.7 seconds. Its default is five times as long."""
QUICK_KEEPALIVED = """
global_defs {{
    vrrp_version 3
    script_user root
}}
vrrp_script haproxy {{
    script "/bin/sh {probe}"
    interval 1
    timeout 2
    fall 1
    rise 1
}}
vrrp_instance clients {{
    state BACKUP
    interface {interface}
    virtual_router_id 7
    priority {priority}
    nopreempt
    advert_int {advertisement_s}
    virtual_ipaddress {{
        {address}/24
    }}
    track_script {{
        haproxy
    }}
}}
"""


class Peers(Product):
    """Peers run HAProxy and nginx only if a service needs them.

    HAProxy's file begins with `haproxy_head`. Unless `keepalived` has another configuration, keepalived advertises five
    times a second, and checks every second that HAProxy's master process exists.
    """

    name = "HAProxy"
    restart_delay_s = 0.1

    def __init__(
        self,
        hosts: Sequence[Host],
        address: str,
        interface: str,
        *,
        haproxy_head: str = HAPROXY_HEAD,
        keepalived: str = "",
    ) -> None:
        super().__init__(hosts, address, interface)
        self._haproxy_head, self._drained = haproxy_head, ""
        self._tcp: list[Service | str] = []
        self._udp: list[Service] = []
        self._haproxy = {host.name: HAProxy(host) for host in hosts}
        self._nginx = {host.name: Nginx(host, "udp") for host in hosts}
        self._keepalived = {host.name: Keepalived(host) for host in hosts}
        for name, program in self._keepalived.items():
            program.write(keepalived or self._quick_keepalived(name))

    def set_up(self, *services: Service | str) -> None:
        self._configure(services)
        for name, host in self.hosts.items():
            host.shell("sysctl -q net.ipv4.ip_nonlocal_bind=1")
            self.start(name)
            self.await_holder(next(iter(self.hosts)))

    def reload(self, *services: Service | str) -> None:
        self._configure(services)
        for name in self.hosts:
            self.restart(name)

    def start(self, name: str) -> None:
        for program in (*self._proxies(name), self._keepalived[name]):
            program.start()

    def stop(self, name: str) -> None:
        self._keepalived[name].stop()

    def kill(self, name: str) -> None:
        self._haproxy[name].kill()

    def restart(self, name: str) -> None:
        """Reload seamlessly. A new worker takes over the listeners, and the old one keeps its open connections."""
        for program in self._proxies(name):
            program.reload()

    def upgrade(self, name: str) -> None:
        """Reload the proxies and restart keepalived, as Debian's packages do."""
        self.restart(name)
        self.stop(name)
        self.start(name)

    def hand_over(self, name: str) -> None:
        """Stop keepalived, which asks the backups to take the address at once."""
        self.stop(name)

    def set_drained(self, name: str, is_drained: bool) -> None:
        self._drained = name if is_drained else ""
        state = "drain" if is_drained else "ready"
        for balancer in (host.name for host in self.hosts.values() if not host.is_off):
            for service in self._tcp:
                if isinstance(service, Service) and name in service.servers:
                    refusal = self._haproxy[balancer].admin(f"set server {service.name}/{name} state {state}")
                    assert not refusal, refusal
            if any(name in service.servers for service in self._udp):  # nginx has no commands.
                self._nginx[balancer].write(self._nginx_config())
                self._nginx[balancer].reload()
        if is_drained and name in self.hosts:
            self.hand_over(name)

    def clear_kernel(self, name: str) -> None:
        self.hosts[name].shell(f"ip address flush dev {self.interface} to {self.address}")

    def not_ready(self, name: str) -> str | None:
        if (state := self._keepalived[name].state) not in ("MASTER", "BACKUP"):
            return f"keepalived on {name} is in the state {state}"
        servers = self._haproxy[name].admin("show stat").splitlines()
        return next((f"HAProxy on {name}: {line}" for line in servers if ",DOWN" in line), None)

    def await_redundancy(self) -> None:
        def missing() -> str | None:
            states = sorted(program.state for program in self._keepalived.values())
            is_ready = states == [*["BACKUP"] * (len(states) - 1), "MASTER"]
            return None if is_ready else f"one master and otherwise backups, but keepalived has {states}"

        until(missing, STARTS_WITHIN_S, 0.1)
        time.sleep(1)  # A keepalived that has just started may still take the address.
        until(missing, STARTS_WITHIN_S, 0.1)

    def _proxies(self, name: str) -> list[HAProxy | Nginx]:
        return [self._haproxy[name]] * bool(self._tcp) + [self._nginx[name]] * bool(self._udp)

    def _configure(self, services: Sequence[Service | str]) -> None:
        self._udp = [one for one in services if isinstance(one, Service) and one.is_udp]
        self._tcp = [one for one in services if one not in self._udp]
        sections = "\n".join(one if isinstance(one, str) else self._listen(one) for one in self._tcp)
        for name, haproxy in self._haproxy.items():
            admin = f"global\nstats socket {haproxy.socket} level admin expose-fd listeners"
            haproxy.write(f"{admin}\n{self._haproxy_head}\n{sections}\n")
            self._nginx[name].write(self._nginx_config())

    def _endpoint(self, service: Service, server: str) -> str:
        return f"{self.ip(server)}:{service.server_port or service.port}"

    def _listen(self, service: Service) -> str:
        lines = [f"listen {service.name}", f"bind {self.address}:{service.port}", service.peer]
        for server in service.servers:
            lines.append(
                f"server {server} {self._endpoint(service, server)} check" + " backup" * (server == service.backup)
            )
        return "\n".join(lines)

    def _nginx_config(self) -> str:
        text = ""
        for service in self._udp:
            used = (self._endpoint(service, server) for server in service.servers if server != self._drained)
            text += f"upstream {service.name} {{ {''.join(f'server {at};' for at in used)} }}\n"
            text += (
                f"server {{ listen {self.address}:{service.port} udp; proxy_pass {service.name}; {service.peer} }}\n"
            )
        return f"events {{ worker_connections 1000; }} stream {{ {text} }}"

    def _quick_keepalived(self, name: str) -> str:
        """Give each machine its own priority. Backups with equal ones would both take the address for a moment."""
        probe = self._haproxy[name].file.with_suffix(".sh")
        probe.write_text(f"read pid <{self._haproxy[name].pid_file} && kill -0 $pid\n")
        priority = 200 - 50 * list(self.hosts).index(name)
        return QUICK_KEEPALIVED.format(
            probe=probe,
            interface=self.interface,
            priority=priority,
            advertisement_s=ADVERTISEMENT_S,
            address=self.address,
        )
