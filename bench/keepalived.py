"""Runs keepalived on a lab's load balancer, to move the lab's floating address between machines that run HAProxy."""

from pathlib import Path

from gale_lab import processes
from gale_lab.cluster import Lab

ADVERTISEMENT_S = 0.2
"""With this interval, keepalived replaces a master after about 0.7 seconds. Its default is five times as long."""


def start_keepalived(lab: Lab, name: str, probe: str) -> processes.Process:
    """Start keepalived. It runs the command `probe` once a second, and gives up the address while that fails."""
    _file(lab, name, "conf").write_text(_configuration(lab, name, probe))
    command = ["keepalived", "--dont-fork", "--log-console", "--no-syslog", f"--use-file={_file(lab, name, 'conf')}"]
    command += [f"--{option}={_file(lab, name, option)}" for option in ("pid", "vrrp_pid")]
    return processes.spawn(lab.topology.instance(name).namespace, command, lab.store.log(f"{name}-keepalived"))


def _file(lab: Lab, name: str, suffix: str) -> Path:
    return lab.store.config(name).with_suffix(f".{suffix}")


def _configuration(lab: Lab, name: str, probe: str) -> str:
    """Give each machine its own priority. Backups with equal ones would both take the address for a moment."""
    priority = 200 - 50 * [lb.name for lb in lab.topology.lbs].index(name)
    addresses = dict(lab.topology.lbs[0].serves)
    return f"""\
global_defs {{
    vrrp_version 3
    script_user root
}}
vrrp_script haproxy {{
    script "{probe}"
    interval 1
    timeout 2
    fall 1
    rise 1
}}
vrrp_instance clients {{
    state BACKUP
    interface public
    virtual_router_id 77
    priority {priority}
    nopreempt
    advert_int {ADVERTISEMENT_S}
    virtual_ipaddress {{
        {addresses[4]}/24
    }}
    track_script {{
        haproxy
    }}
}}
"""
