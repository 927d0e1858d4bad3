"""Runs BIRD on the load balancers, and on the client, which acts as the router that spreads connections over them."""

from gale_lab import processes
from gale_lab.cluster import Lab
from gale_lab.topology import Instance

COMMON = 'protocol device { }\nprotocol bfd { interface "*" { interval 200 ms; multiplier 5; }; }\n'
NOWHERE = "link add nowhere arp off type veth peer name nowhere-end\nlink set nowhere up\nlink set nowhere-end up\n"
"""While nobody announces the address, packets are lost on this link, as they would be for a client behind the router.

Without any route, the sockets would fail at once.
"""


def start_bgp(lab: Lab) -> None:
    """Replace the client's static routes to the service by BGP, until the lab is removed."""
    topology = lab.topology
    router = topology.client
    router_config = ""
    processes.run_command(lab.command("client", ["ip", "-batch", "-"]), NOWHERE)
    for version, address in topology.lbs[0].serves:
        processes.run_command(lab.command("client", ["ip", "route", "delete", address]))
        processes.run_command(lab.command("client", ["ip", "route", "add", address, "dev", "nowhere", "metric", "999"]))
        processes.run_command(lab.command("client", ["sysctl", f"net.ipv{version}.fib_multipath_hash_policy=1"]))
        router_config += f"protocol kernel {{ merge paths on; ipv{version} {{ export all; }}; }}\n"
    for lb in topology.lbs:
        config = 'protocol direct { ipv4; ipv6; interface "lo"; }\n'
        for version, address in lb.serves:
            own = f"{address}/{32 if version == 4 else 128}"
            config += _session(lb, router, version, f"import none; export where net = {own}; next hop self;")
            router_config += _session(router, lb, version, "import all; export none;")
        _start_bird(lab, lb, config)
    _start_bird(lab, router, router_config)


def _session(local: Instance, neighbour: Instance, version: int, filters: str) -> str:
    local_as, neighbour_as = (65000, 65001) if local.name == "client" else (65001, 65000)
    return f"""protocol bgp {{
    local {local.address("public", version)} as {local_as};
    neighbor {neighbour.address("public", version)} as {neighbour_as};
    bfd on;
    connect delay time 1;
    connect retry time 1;
    error wait time 1, 1;
    ipv{version} {{ {filters} }};
}}
"""


def _start_bird(lab: Lab, instance: Instance, config: str) -> None:
    file = lab.store.directory / f"bird-{instance.name}.conf"
    file.write_text(f"router id {instance.public};\nlog stderr all;\n{COMMON}{config}")
    command = ["bird", "-f", "-c", str(file), "-s", str(file.with_suffix(".ctl"))]
    processes.spawn(instance.namespace, command, lab.store.log(f"bird-{instance.name}"))
