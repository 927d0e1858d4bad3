"""Asks firewalld whether other machines can reach gale-lb's own ports. It changes nothing."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import suppress

from gale.config import LbConfig
from gale.core.machine.firewalld import closed_ports
from gale.core.text.host_port import host_of


def firewalld_warnings(config: LbConfig) -> Iterator[str]:
    """Yield a line if firewalld runs and keeps ports closed. Users other than root might be asked for a password."""
    wanted = [(config.node_port, "tcp")] if config.serves_nodes else []
    if config.quorum:
        wanted += [(config.api_port, "tcp"), (config.raft_port, "tcp"), (config.raft_port, "udp")]
    if config.tls and config.tls.ca_key:
        wanted.append((config.tls.join_port, "tcp"))
    if os.geteuid() != 0 or not wanted or not (zones := _ask("--list-all-zones")):
        return
    zone = _ask(f"--get-zone-of-interface={config.private_interface}") or _ask("--get-default-zone")
    peers = [host_of(address) for address in config.quorum]
    if closed := closed_ports(wanted, zone, zones, lambda service: _ask(f"--info-service={service}"), peers):
        options = " ".join(f"--add-port={port}" for port in closed)
        yield (
            f"firewalld keeps other load balancers and agents from gale's ports on {config.private_interface}: run"
            f" sudo firewall-cmd --permanent --zone={zone} {options} && sudo firewall-cmd --reload"
        )


def _ask(option: str) -> str:
    with suppress(OSError, subprocess.SubprocessError):
        return subprocess.check_output(
            ["firewall-cmd", option], stderr=subprocess.DEVNULL, text=True, timeout=20
        ).strip()
    return ""
