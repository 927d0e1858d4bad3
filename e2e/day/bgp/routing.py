"""Runs BIRD or FRR on the load balancers and BIRD on the router, and reads the router's log of route changes."""

import re
import shutil
from pathlib import Path

from e2e.day.bgp.records import RouteChange
from e2e.day.bgp.site import ADDRESSES, BALANCERS, RoutedSite
from gale_lab import processes
from tests.support.released import ROOT
from tests.support.timeouts import WAIT_S

DAEMONS = ("bird", "frr")
FRR = "/usr/lib/frr"
TIMERS = "error wait time 1, 5; connect delay time 1; connect retry time 2;"
"""The router opens sessions sooner than the manual's does, which only shortens the wait after an event."""
OFFERED = {4: "192.0.2.0/24", 6: "2001:db8:2::/48"}
"""Unlike the manual's router, this one offers networks of its own, which no load balancer may take."""
ROUTER = """
log "/var/log/routes.log" all;
timeformat log "%s.%3f";
debug protocols {{ routes, states }};
router id {router};
protocol device {{ debug off; }}
protocol bfd {{ }}
protocol static {{ debug off; ipv4; route {offered[4]} unreachable; }}
protocol static {{ debug off; ipv6; route {offered[6]} unreachable; }}
protocol kernel {{ debug off; merge paths on; ipv4 {{ export all; }}; }}
protocol kernel {{ debug off; merge paths on; ipv6 {{ export all; }}; }}
"""
CHANGE = re.compile(r"(?m)^([\d.]+) <TRACE> lb_(\d)_v(\d)\S* (> added|> removed|State changed to stop)")


def manual_config(daemon: str) -> str:
    """Return the manual's configuration of a load balancer, for IPv4 and IPv6."""
    blocks = re.findall(r"(?s)```text\n(.*?)```", (ROOT / "docs/BGP.md").read_text())
    own = "router bgp 65001" if daemon == "frr" else "protocol direct"
    return "".join(block for block in blocks if own in block)


class Routing:
    """Routing starts the router's BIRD at once, and the `daemon` of a load balancer on request."""

    def __init__(self, site: RoutedSite, daemon: str) -> None:
        self._site, self._daemon = site, daemon
        self._running: dict[str, list[processes.Process]] = {}
        router = site.hosts["router"]
        self._log = router.root / "var/log/routes.log"
        self._log.touch()
        config = ROUTER.format(router=self._address("router", 4), offered=OFFERED)
        for name in BALANCERS:
            for version in ADDRESSES:
                config += f"""protocol bgp {name.replace("-", "_")}_v{version} {{
                    local {self._address("router", version)} as 65000; neighbor {self._address(name, version)} as 65001;
                    bfd on; {TIMERS} ipv{version} {{ import all; export where source = RTS_STATIC; }};
                }}\n"""
        self._start_bird("router", config)

    def start(self, name: str) -> None:
        start = self._start_frr if self._daemon == "frr" else self._start_bird
        config = manual_config(self._daemon)
        own = {
            "203.0.113.1": self._address("router", 4),
            "203.0.113.2": self._address(name, 4),
            "198.51.100.20": ADDRESSES[4],
            "2001:db8:1::1": self._address("router", 6),
            "2001:db8:1::2": self._address(name, 6),
            "2001:db8:9::20": ADDRESSES[6],
        }
        start(name, re.sub(r"(203\.0\.113\.|198\.51\.100\.|2001:db8:)[\da-f:]+", lambda match: own[match[0]], config))

    def stop(self, name: str) -> None:
        for process in reversed(self._running.pop(name)):
            processes.end([process], WAIT_S)

    def changes(self) -> list[RouteChange]:
        changes, latest = [], {}
        for at, lb, version, what in CHANGE.findall(self._log.read_text()):
            if what.startswith(">"):
                lost_session = latest.get((lb, version), "").endswith("stop")
                is_added = what == "> added"
                changes.append(
                    RouteChange(f"lb-{lb}", int(version), float(at), is_added, lost_session and not is_added)
                )
            latest[lb, version] = what
        return changes

    def has_routes(self, name: str) -> bool:
        """Return whether the router sends clients of both IP versions to this load balancer."""
        latest = {change.version: change.is_added for change in self.changes() if change.machine == name}
        return all(map(latest.get, ADDRESSES))

    def keep_log(self) -> None:
        shutil.copy(self._log, self._site.store.log("router-routes"))

    def _address(self, name: str, version: int) -> str:
        return str(self._site.topology.instance(name).address("public", version))

    def _start_bird(self, name: str, config: str) -> None:
        host = self._site.hosts[name]
        host.write("etc/bird/bird.conf", f"log stderr {{ info, remote, warning, error, fatal }};\n{config}")
        self._running[name] = [host.spawn("bird", "bird", "-f", "-s", "/run/bird.ctl")]

    def _start_frr(self, name: str, config: str) -> None:
        """Start FRR's daemons, and load the configuration once they are connected to each other."""
        host = self._site.hosts[name]
        host.write("etc/frr/frr.conf", config)
        host.write("etc/frr/vtysh.conf", "service integrated-vtysh-config\n")
        host.write("etc/pam.d/frr", Path("/etc/pam.d/frr").read_text())
        host.shell(f"install -d -o frr -g frr {host.root}/run/frr {host.root}/var/lib/frr")
        known = "vtysh -c 'show zebra client summary'"
        scripts = [
            f"mount -n -t tmpfs tmpfs /var/tmp; exec {FRR}/zebra --log stdout",
            *(
                f"until {known}; do sleep 0.1; done; mount -n -t tmpfs tmpfs /var/tmp; exec {FRR}/{daemon} --log stdout"
                for daemon in ("bfdd", "bgpd")
            ),
            f"until {known} | grep ^bfd && {known} | grep ^bgp; do sleep 0.2; done; exec vtysh --boot",
        ]
        self._running[name] = [host.spawn("frr", "sh", "-ec", script) for script in scripts]
