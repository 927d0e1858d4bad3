"""Sets up the cluster that the manual recommends, and its usual alternative, HAProxy with keepalived.

Both run on the same machines with one floating address, and check the same servers equally often. e2e/comparison
operates them.
"""

import compileall
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.growth import tree_of
from e2e.comparison.gale_cluster import Gale
from e2e.comparison.hosts import Host
from e2e.comparison.peers import Peers
from e2e.comparison.product import Service
from gale.core.config.shared_config import HealthPolicy
from gale.core.health.checks.tally import usual_interval_s
from gale_lab.cluster import Lab
from gale_lab.options import LabOptions
from tests.support.floating import wait_for_holder

GALE, HAPROXY = Gale.name, Peers.name
CHECKS_TIMEOUT = f"{HealthPolicy().checks_timeout_ms}ms"  # This is gale's default. That of a lab is shorter.
RECOMMENDED = LabOptions(floating=True, tls=True, agentless=True, checks_timeout=CHECKS_TIMEOUT)
WITHIN_S = 180.0  # The first start of gale-lb has to compile the BPF programs.
HAPROXY_HEAD = f"""\
global
    nbthread 1
    maxconn 4000
defaults
    mode tcp
    balance roundrobin
    option splice-auto
    timeout connect 5s
    timeout client 60s
    timeout server 60s
    default-server inter {round(1_000 * usual_interval_s(HealthPolicy()))}ms
"""


class GaleCluster(Gale):
    """A GaleCluster has the lab's configuration. It runs the code in the folder `release` until it is upgraded."""

    def __init__(self, lab: Lab, release: Path | None = None) -> None:
        super().__init__(*_machines_and_address(lab))
        for host in self.hosts.values():
            host.release = release

    def await_redundancy(self) -> None:
        """Also wait until every server gets traffic, and until the standbys receive the holder's flows."""
        self.lab.wait_routing(WITHIN_S)
        # The previous release does not report its standbys in the same way.
        if not any(host.release for host in self.hosts.values()):
            wait_for_holder(self.lab)


def started_haproxy(lab: Lab) -> Peers:
    """Start HAProxy with the lab's services, and keepalived."""
    servers = tuple(node.name for node in lab.topology.node_instances)
    peers = Peers(*_machines_and_address(lab), haproxy_head=HAPROXY_HEAD)
    peers.set_up(*(Service(one.name, one.port, servers, server_port=one.target_port) for one in lab.options.services))
    return peers


@contextmanager
def code_of(source: str) -> Iterator[Path]:
    """Yield a folder with gale's code, which is another checkout or a revision."""
    if Path(source, "gale").is_dir():
        yield Path(source).resolve()
        return
    with tree_of(source) as tree:
        compileall.compile_dir(tree / "gale", quiet=1)  # A process that compiles its modules keeps more memory.
        yield tree


def _machines_and_address(lab: Lab) -> tuple[list[Host], str, str]:
    members = lab.topology.lbs[: lab.options.members]
    return [Host(lab, lb.name) for lb in members], dict(members[0].serves)[4], "public"
