"""Sets up and operates both products for the same services, each as its manual says."""

import http.client
import json
import signal
import sys
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from e2e.day.servers import FILES_PORT, KEEP_PORT, STAY_PORT, UNBOUND_PORT, write_stream_config
from e2e.day.site import ADDRESS, BACKUP, BALANCERS, DATA_SERVER, PRIMARY, SOURCE, WEB_SERVERS, Site
from e2e.parity.backends import DATABASE_PORT, REDIS_PORT
from e2e.parity.pair import keepalived_command
from gale_lab import netns, processes
from tests.support import haproxy
from tests.support.ctl import Ctl
from tests.support.machines import await_voters, create_token
from tests.support.waiting import STARTS_WITHIN_S, until


class Service(NamedTuple):
    """A Service has further lines for gale, and lines with the same meaning for HAProxy or, with UDP, for nginx."""

    name: str
    port: int
    servers: tuple[str, ...]
    gale: str = ""
    peer: str = ""
    is_udp: bool = False
    server_port: int = 0

    def endpoints(self, site: Site) -> dict[str, str]:
        return {name: f"{site.hosts[name].ip}:{self.server_port or self.port}" for name in self.servers}


ALONE = (DATA_SERVER,)
SERVICES = (
    Service("web", 80, WEB_SERVERS, 'check.http = "/"', "option httpchk GET /"),
    Service("files", FILES_PORT, ALONE, peer="option splice-response"),
    Service("redis", REDIS_PORT, ALONE, 'check.protocol = "redis"', "option redis-check"),
    Service(
        "postgresql",
        DATABASE_PORT,
        ALONE,
        'check = { protocol = "postgresql", user = "postgres" }',
        "option pgsql-check user postgres",
    ),
    Service("keep", KEEP_PORT, (PRIMARY, BACKUP), server_port=REDIS_PORT),
    Service(
        "stay",
        STAY_PORT,
        (PRIMARY, BACKUP),
        'on_recovery = "stay"',
        "stick-table type ip size 2 expire 5s\nstick on dst",
        server_port=REDIS_PORT,
    ),
    Service(
        "ssh",
        2222,
        ALONE,
        'check = { tcp = true, interval = "60s", fall = 3, rise = 1 }',
        "default-server inter 60s fall 3 rise 1",
        server_port=22,
    ),
    Service("syslog", 514, ALONE, "check.ping = true", "proxy_responses 0;", is_udp=True),
    # With round robin, which nginx uses too, chance does not decide how many questions in a row go to a dead server.
    Service(
        "dns",
        53,
        BALANCERS,
        'check = { protocol = "dns", query = "nas.site" }\nbalance = "round_robin"',
        "proxy_responses 1; proxy_timeout 1s;",
        is_udp=True,
        server_port=UNBOUND_PORT,
    ),
)
STAGING = Service("staging", 8000, WEB_SERVERS, server_port=80)
"""Each reload adds or removes this service."""

HAPROXY = """
global
    maxconn 1000
    stats socket /run/haproxy.sock level admin expose-fd listeners
defaults
    mode tcp
    balance roundrobin
    option redispatch 1
    timeout connect 5s
    timeout client 2h
    timeout server 2h
frontend health
    mode http
    bind 127.0.0.1:8404
    monitor-uri /
    monitor fail if { nbsrv(web) eq 0 } { nbsrv(redis) eq 0 } { nbsrv(keep) eq 0 }
"""
KEEPALIVED = f"""
global_defs {{
    script_user root
    vrrp_higher_prio_send_advert true
    vrrp_garp_master_refresh 10
}}
vrrp_script reaches_servers {{
    script "/usr/bin/curl --silent --fail --noproxy * http://127.0.0.1:8404/"
    interval 1
    timeout 3
    fall 2
}}
vrrp_instance site {{
    state BACKUP
    nopreempt
    interface public
    virtual_router_id 7
    @lb-0 priority 200
    @lb-1 priority 190
    virtual_ipaddress {{
        {ADDRESS}/24
    }}
    track_interface {{
        private
    }}
    track_script {{
        reaches_servers
    }}
}}
"""


class Product:
    """A Product runs on the two load balancers of a site."""

    def __init__(self, site: Site) -> None:
        self.site, self.hosts = site, site.hosts
        self.services: tuple[Service, ...] = SERVICES

    def set_up(self) -> None:
        raise NotImplementedError

    def start(self, name: str) -> None:
        raise NotImplementedError

    def stop(self, name: str) -> None:
        raise NotImplementedError

    def upgrade(self, name: str) -> None:
        """Do what installing new versions of the product's packages does."""
        raise NotImplementedError

    def reload(self) -> None:
        """Bring `services` into force."""
        raise NotImplementedError

    def set_drained(self, name: str, is_drained: bool) -> None:
        """Prepare a web server or a load balancer for maintenance, or end that."""
        raise NotImplementedError

    def clear_kernel(self, name: str) -> None:
        """Remove what the product has left in the kernel of a machine that is off."""
        raise NotImplementedError

    def not_ready(self, name: str) -> str | None:
        """Return why a load balancer could not take over now."""
        raise NotImplementedError

    def await_ready(self) -> None:
        until(lambda: next(filter(None, map(self.not_ready, BALANCERS)), None), STARTS_WITHIN_S, 0.2)


class Gale(Product):
    """Gale is a pair from `gale-ctl cluster init` and `join`, with TLS and all defaults."""

    def set_up(self) -> None:
        first, second = (self.hosts[name] for name in BALANCERS)
        first.start(first.ctl(f"cluster init --address {ADDRESS} --source {SOURCE}"))
        self._ctl = Ctl(f"unix:{first.root}/run/gale/lb.sock")
        token = create_token(first)
        self.reload()
        second.start(second.ctl(f"cluster join {first.ip} --token {token}"))
        await_voters(first, first, second)

    def start(self, name: str) -> None:
        self.hosts[name].boot()

    def stop(self, name: str) -> None:
        self.hosts[name].stop()

    def upgrade(self, name: str) -> None:
        self.stop(name)
        self.hosts[name].release = None
        self.start(name)

    def reload(self) -> None:
        lines = []
        for service in self.services:
            lines += ["[[service]]", f'name = "{service.name}"', f"port = {service.port}", service.gale]
            nodes = service.endpoints(self.site).items()
            backup = f'{{ node = "{self.hosts[BACKUP].ip}", port = {service.server_port}, backup = true }}'
            tables = (backup if name == BACKUP else f'"{at}"' for name, at in nodes)
            lines += [f"nodes = [{', '.join(tables)}]"]
            lines += ['protocols = ["udp"]'] * service.is_udp
        host = self.hosts[BALANCERS[0]]
        if host.release and host.release.name == "0.7.0":  # It lacks this value, which the next reload then adds.
            lines.remove('on_recovery = "stay"')
        host.write("etc/services.toml", "\n".join(lines))
        self._ctl("apply", host.root / "etc/services.toml")

    def set_drained(self, name: str, is_drained: bool) -> None:
        verb, ctl = "drain" if is_drained else "undrain", self._ctl
        ctl(f"node {verb} {self.hosts[name].ip}")
        if name in BALANCERS:
            ctl(f"cluster {verb} {self.hosts[name].ip}")
            page = json.loads(self.get(name, "/page.json")[1])
            if is_drained and page["cluster"]["leader"] == page["address"]:
                ctl("cluster transfer")

    def clear_kernel(self, name: str) -> None:
        detached = self.hosts[name].run([sys.executable, "-m", "gale.cli.lb", "--detach"])
        assert not detached.returncode, detached.stderr

    def not_ready(self, name: str) -> str | None:
        code, text = self.get(name, "/readyz")
        return None if code == 200 else f"gale-lb on {name} is not ready: {text}"

    def lacks_quorum(self) -> str | None:
        answers = (self.get(name, "/readyz") for name in BALANCERS)
        return next((text for code, text in answers if code != 200 or "without a quorum" in text), None)

    def get(self, name: str, path: str) -> tuple[int, str]:
        """Return the status code and the text of one of gale-lb's pages. The code is 0 if it does not answer."""

        def ask() -> tuple[int, str]:
            with closing(http.client.HTTPConnection("127.0.0.1", 5556, timeout=10)) as connection:
                connection.request("GET", path)
                response = connection.getresponse()
                return response.status, response.read().decode()

        try:
            return netns.inside(self.hosts[name].namespace, ask)
        except (OSError, http.client.HTTPException) as error:
            return 0, str(error)

    def journal_times(self) -> list[int]:
        return [(self.hosts[name].root / "var/lib/gale/journal").stat().st_mtime_ns for name in BALANCERS]


class Peers(Product):
    """Peers are HAProxy for TCP, nginx for UDP, and keepalived. Like gale, they keep their default timers."""

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self._running: dict[tuple[str, str], processes.Process] = {}
        self._drained = ""

    def set_up(self) -> None:
        for name in BALANCERS:
            self.hosts[name].shell("sysctl -q net.ipv4.ip_nonlocal_bind=1")
            self.start(name)

    def start(self, name: str) -> None:
        self._running[name, "haproxy"] = self.hosts[name].spawn("haproxy", *self._configure_haproxy(name))
        self._running[name, "nginx"] = self.hosts[name].spawn("udp", *self._configure_nginx(name))
        self.hosts[name].await_port(80)
        self._start_keepalived(name)

    def stop(self, name: str) -> None:
        processes.end([self._running[name, "keepalived"]], 10)

    def upgrade(self, name: str) -> None:
        self._reload(name)
        self.restart_keepalived(name)

    def restart_keepalived(self, name: str) -> None:
        self.stop(name)
        self._start_keepalived(name)

    def reload(self) -> None:
        for name in BALANCERS:
            self._reload(name)

    def set_drained(self, name: str, is_drained: bool) -> None:
        self._drained = name if is_drained else ""
        for balancer in BALANCERS:
            if name in BALANCERS:
                self._reload_nginx(balancer)
            else:
                command = f"set server web/{name} state {'drain' if is_drained else 'ready'}"
                assert not (error := haproxy.admin(self.hosts[balancer].root / "run/haproxy.sock", command)), error
        if is_drained and name in BALANCERS:
            self.stop(name)

    def clear_kernel(self, name: str) -> None:
        self.hosts[name].shell(f"ip address flush dev public to {ADDRESS}")

    def not_ready(self, name: str) -> str | None:
        state = self._log(name, "keepalived").rpartition("Starting Keepalived")[2].rpartition("Entering ")[2]
        if not state.startswith(("MASTER", "BACKUP")):
            return f"keepalived on {name} is not ready: {state}"
        servers = haproxy.admin(self.hosts[name].root / "run/haproxy.sock", "show stat")
        return next((f"HAProxy on {name}: {line}" for line in servers.splitlines() if ",DOWN" in line), None)

    def _log(self, name: str, label: str) -> str:
        return self.site.store.log(f"{name}-{label}").read_text()

    def _start_keepalived(self, name: str) -> None:
        host, file = self.hosts[name], Path("/run/keepalived.conf")
        host.write("run/keepalived.conf", KEEPALIVED)
        self._running[name, "keepalived"] = host.spawn("keepalived", *keepalived_command(file, name))
        until(lambda: None if any(host.root.glob("run/*.vrrp_pid")) else self._log(name, "keepalived"), 10, 0.05)

    def _reload(self, name: str) -> None:
        self._configure_haproxy(name)
        before = self._log(name, "haproxy")
        processes.send(self._running[name, "haproxy"], signal.SIGUSR2)
        until(lambda: None if "Loading success" in (new := self._log(name, "haproxy")[len(before) :]) else new, 10)
        self._reload_nginx(name)

    def _reload_nginx(self, name: str) -> None:
        self._configure_nginx(name)
        processes.send(self._running[name, "nginx"], signal.SIGHUP)

    def _configure_haproxy(self, name: str) -> list[str]:
        lines = [HAPROXY]
        for service in self.services:
            if not service.is_udp:
                lines += [f"listen {service.name}", f"bind {ADDRESS}:{service.port}", service.peer]
                for server, at in service.endpoints(self.site).items():
                    lines.append(f"server {server} {at} check" + " backup" * (server == BACKUP))
        self.hosts[name].write("etc/haproxy.cfg", "\n".join(lines) + "\n")
        return haproxy.command(Path("/etc/haproxy.cfg"), "-W")

    def _configure_nginx(self, name: str) -> list[str]:
        text = ""
        for service in self.services:
            if service.is_udp:
                used = (at for server, at in service.endpoints(self.site).items() if server != self._drained)
                text += f"upstream {service.name} {{ {''.join(f'server {at};' for at in used)} }}\n"
                text += f"server {{ listen {ADDRESS}:{service.port} udp; proxy_pass {service.name}; {service.peer} }}\n"
        return write_stream_config(self.hosts[name], "udp", text)
