"""Decides which programs run on each instance of a lab."""

import shutil

from gale.errors import LabError
from gale_lab.clients.feed import python
from gale_lab.options import IPERF_NODE, LabOptions, iperf_ports, server_arguments
from gale_lab.store import Store
from gale_lab.topology import Instance, InstanceRole

ROLES_WITH_PROGRAMS = (InstanceRole.LOAD_BALANCER, InstanceRole.NODE)


def programs(store: Store, options: LabOptions, instance: Instance) -> dict[str, list[str]]:
    """Return the command lines of an instance's programs, by kind, in the order in which they start.

    A load balancer has "lb", after "server" if it is colocated. A node has "server", any iperf3 servers, and "agent".
    """
    config = str(store.config(instance.name))
    servers = {"server": python("gale_lab.clients.server", "--name", instance.name, *server_arguments(options))}
    match instance.role:
        case InstanceRole.LOAD_BALANCER:
            serves = int(instance.name.rpartition("-")[2]) < options.colocated
            return {**(servers if serves else {}), "lb": python("gale.cli.lb", "--config", config)}
        case InstanceRole.NODE:
            if options.iperf and instance.name == IPERF_NODE:
                if shutil.which("iperf3") is None:
                    raise LabError("iperf3 is missing: apt-get install iperf3")
                servers |= {name: ["iperf3", "-s", "-p", str(port)] for name, port in iperf_ports(options).items()}
            return servers if options.agentless else {**servers, "agent": python("gale.cli.node", "--config", config)}
        case _:
            return {}
