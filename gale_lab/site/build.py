"""Turns the network of a lab into a site."""

import shutil
from pathlib import Path

from gale.errors import LabError
from gale_lab.clients.feed import python
from gale_lab.options import LabOptions
from gale_lab.processes import namespace_command, run_command, spawn
from gale_lab.site import firewalls, routing, switch
from gale_lab.topology import Topology


def build_site(topology: Topology, options: LabOptions, log: Path) -> None:
    """Configure the switch, routes and firewalls of a site, and start its programs.

    The programs write to `log`, and run until the lab is removed.
    """
    if shutil.which("nft") is None:
        raise LabError("nft is missing, and the site's firewalls need it: apt-get install nftables")
    switch.build(topology)
    routing.build(topology)
    for lb in topology.lbs:
        run_command(
            namespace_command(lb.namespace, ["nft", "-f", "-"]), firewalls.load_balancer_ruleset(topology, options)
        )
        spawn(lb.namespace, python("gale_lab.site.sshd", lb.name), log)
    for node in topology.node_instances:
        run_command(namespace_command(node.namespace, ["nft", "-f", "-"]), firewalls.node_ruleset(topology, options))
    served = dict.fromkeys(address for lb in topology.lbs for _, address in lb.serves)
    spawn(topology.routers[1].namespace, python("gale_lab.site.prober", topology.layout.front, *served), log)
