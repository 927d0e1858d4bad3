"""Runs the site's servers, with their defaults except for what lets them serve a network."""

import os
import re
import signal
from contextlib import ExitStack
from pathlib import Path

from e2e.comparison.programs import Nginx
from e2e.day.records import ON_BACKUP
from e2e.day.site import ADDRESS, BACKUP, BALANCERS, DATA_SERVER, PRIMARY, WEB_SERVERS, Site, add_nat
from e2e.parity.backends import REDIS_PORT, Database
from gale_lab import processes
from tests.support.timeouts import WAIT_S

FILES_PORT, LOCAL_PORT, UNBOUND_PORT = 8080, 7000, 5335
KEEP_PORT, STAY_PORT = 6380, 6381
"""These services have a primary and a backup, and are named after their `on_recovery`."""
PARTS, PART_BYTES = 100, 64 << 20
"""After this download, the sequence numbers have wrapped around, and the first one seems to lie in the future."""
UNBOUND = f"""
server:
    interface: 0.0.0.0
    port: {UNBOUND_PORT}
    access-control: 0.0.0.0/0 allow
    use-syslog: no
    local-zone: "." static
    local-data: "nas.site. A 192.0.2.1"
"""


class Servers:
    """Servers starts and stops the programs that the clients of one site talk to."""

    def __init__(self, site: Site, stack: ExitStack) -> None:
        self._site, self._data = site, site.hosts[DATA_SERVER]
        self._nginx: dict[str, processes.Process] = {}
        self.ssh_key, self.syslog = self._data.root / "etc/guest", self._data.root / "var/log/user.log"
        database = Database(site, DATA_SERVER, site.store.directory / "postgresql", stack)
        self._data.spawn("redis", "redis-server", "--protected-mode", "no", "--dir", "/var/lib")
        for name, role in ((PRIMARY, "primary"), (BACKUP, ON_BACKUP)):
            site.hosts[name].spawn("redis", "redis-server", "--protected-mode", "no", "--dir", "/var/lib")
            site.hosts[name].await_port(REDIS_PORT)
            site.hosts[name].shell(f"redis-cli set role {role}")
        self._start_sshd()
        self._start_rsyslog()
        self._start_file_server()
        for name in WEB_SERVERS:
            self.start_nginx(name)
        for name in BALANCERS:
            self.start_unbound(name)
        database.connect()

    def start_nginx(self, name: str, settings: str = "") -> None:
        host = self._site.hosts[name]
        for file in ("etc/nginx/nginx.conf", "etc/nginx/mime.types"):
            host.write(file, Path("/", file).read_text().replace("worker_processes auto", "worker_processes 2"))
        host.write("etc/nginx/sites-enabled/site", f"server {{ listen 80; root /var/lib/nginx; {settings} }}")
        host.write("var/lib/nginx/index.html", name)
        host.write("var/log/nginx/access.log", "")
        self._nginx[name] = host.spawn("nginx", "nginx", "-g", "daemon off;")
        host.await_port(80)

    def stop_nginx(self, name: str) -> None:
        processes.send(self._nginx[name], signal.SIGQUIT)
        processes.end(processes.wait_gone([self._nginx[name]], 5), WAIT_S)  # Its systemd unit does the same.

    def start_unbound(self, name: str) -> None:
        host = self._site.hosts[name]
        host.write("etc/unbound/unbound.conf", UNBOUND)
        host.spawn("unbound", "unbound", "-d", "-p")
        host.await_port(UNBOUND_PORT)

    def start_local_proxy(self, name: str) -> None:
        """Start a program that binds the floating address on a load balancer, and that the product does not know."""
        server = f"server {{ listen {ADDRESS}:{LOCAL_PORT}; proxy_pass {self._data.ip}:{REDIS_PORT}; }}"
        Nginx(self._site.hosts[name], "local").start(f"events {{ worker_connections 1000; }} stream {{ {server} }}")

    def _start_file_server(self) -> None:
        """Serve the large download behind a translated port, as Docker publishes one."""
        self.start_nginx(DATA_SERVER, "keepalive_timeout 2h; keepalive_time 2h;")
        self._data.write("var/lib/nginx/part", "")
        os.truncate(self._data.root / "var/lib/nginx/part", PART_BYTES)
        add_nat(self._data, "prerouting", f"tcp dport {FILES_PORT} redirect to :80")

    def _start_sshd(self) -> None:
        host = self._data
        host.shell(f"for key in guest host; do ssh-keygen -q -t ed25519 -N '' -f {host.root}/etc/$key; done")
        host.write("etc/passwd", "guest:x:64000:65534::/:/bin/sh\n" + (host.root / "etc/passwd").read_text())
        host.write("etc/ssh/sshd_config", "HostKey /etc/host\nAuthorizedKeysFile /etc/guest.pub\n")
        (host.root / "run/sshd").mkdir(0o755)
        host.spawn("sshd", "/usr/sbin/sshd", "-D", "-e")

    def _start_rsyslog(self) -> None:
        """Receive over UDP only, because the packaged inputs would take the real machine's messages."""
        inputs = 'module(load="imudp")\ninput(type="imudp" port="514")\n'
        rules = "".join(re.findall(r"(?m)^[^#\n]*/var/log/.*\n", Path("/etc/rsyslog.conf").read_text()))
        self._data.write("etc/rsyslog.conf", inputs + rules)
        self.syslog.touch()
        self._data.spawn("rsyslog", "rsyslogd", "-n")
