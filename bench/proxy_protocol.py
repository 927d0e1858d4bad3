"""Measures the cost of the PROXY protocol: per packet after the handshake, and per request against HAProxy.

HAProxy uses `send-proxy-v2`.
"""

import argparse
import json
import os
import signal
from collections import defaultdict
from dataclasses import replace
from itertools import product
from pathlib import Path
from statistics import median

from bench import packet
from bench.contestants import Target, detach_gale
from bench.forwarder_lab import FORWARDER, FORWARDER_CORE, ForwarderLab, forwarder_lab, nginx_head, wait_listening
from bench.load_generators import KINDS, requests
from bench.packet_rig import Family, Rig
from gale.dataplane.directory_map import stored_options
from gale.dataplane.settings import ListenerOption
from gale.errors import HostError
from gale_lab import processes
from gale_lab.topology import Instance

WITH, WITHOUT, HAPROXY = "gale", "gale without the header", "HAProxy"
# The nodes use these ports too, so that HAProxy's connections collide with no flow of gale.
PORTS = {WITH: 8101, HAPROXY: 8102}
PACKETS = 20_000
DIRECTIONS = {"established": "to the node", "back to the client": "to the client"}

Table = dict[str, dict[str, float]]


def packet_costs(rounds: int) -> Table:
    """Time the packets of one established flow, while its listener's option is switched on and off."""
    rig = Rig("l4", packet.CAPACITY)
    family = Family(4, "tcp")
    table = Table()
    packet.fill(rig, family, 1)
    listeners = rig.map["directory"].Leaf.from_buffer(rig.map["directory"].mmap()).listeners
    for case in (candidate for candidate in packet.cases("l4", family, [1]) if candidate.name in DIRECTIONS):
        timings = {name: packet.Timing(rig, PACKETS) for name in (WITH, WITHOUT)}
        for _ in range(rounds):
            for name, timing in timings.items():
                options = ListenerOption.PROXY_PROTOCOL if name == WITH else ListenerOption.NONE
                for number, entry in rig.maps.directory.entries.items():
                    listeners[number].options = stored_options(replace(entry, options=options))
                timing.once(case)
        table[f"ns for a packet {DIRECTIONS[case.name]}, after the handshake"] = {
            name: median(whole - floor for whole, floor in timing.runs[case]) for name, timing in timings.items()
        }
    return table


def start(testbed: ForwarderLab, instance: Instance, command: list[str], text: str) -> None:
    """Start a program with `text` as its configuration file. It runs until the lab is removed."""
    name = f"{instance.name}-proxied"
    file = testbed.lab.store.config(name).with_suffix(".conf")
    file.write_text(text)
    started = processes.spawn(instance.namespace, [*command, str(file)], testbed.lab.store.log(name))
    wait_listening(testbed.lab, instance, PORTS[HAPROXY], started)


def prepare(testbed: ForwarderLab) -> None:
    """Start nginx and HAProxy, add gale's service, and check that nginx sees the client's address through both."""
    lab = testbed.lab
    listens = "".join(f"listen {port} proxy_protocol backlog=4096; " for port in PORTS.values())
    http = f"access_log off; keepalive_requests 1000000000; server {{ {listens}return 200 $proxy_protocol_addr; }}"
    proxy = "global\n nbthread 1\n maxconn 4000\nlisten web\n mode tcp\n option splice-auto\n"
    proxy += f" bind {testbed.address}:{PORTS[HAPROXY]} backlog 4096\n"
    proxy += "".join(f" timeout {kind} 5s\n" for kind in ("connect", "client", "server"))
    for node in testbed.nodes:
        start(testbed, node, ["nginx", "-c"], f"{nginx_head(lab, node)} http {{ {http} }}")
        proxy += f" server {node.name} {node.private}:{PORTS[HAPROXY]} send-proxy-v2\n"
    start(testbed, testbed.forwarder, ["taskset", "-c", str(FORWARDER_CORE), "haproxy", "-db", "-f"], proxy)
    with lab.store.config(FORWARDER).open("a") as file:
        file.write(f'[[service]]\nname = "proxied"\nport = {PORTS[WITH]}\nproxy_protocol = true\n')
    os.kill(lab.running(FORWARDER)["lb"].pid, signal.SIGHUP)
    testbed.pin()
    for name, port in PORTS.items():
        curl = ["curl", "-s", "--retry", "9", "--retry-all-errors", "--retry-delay", "1", f"{testbed.address}:{port}"]
        if (seen := testbed.run("client", curl)) != testbed.client.public:
            raise HostError(f"behind {name}, nginx takes {seen!r} for the client")


def request_costs(rounds: int) -> Table:
    """Measure requests through gale and then HAProxy. gale is detached first, so that HAProxy does not pay for it."""
    seen = defaultdict[str, defaultdict[str, list[float]]](lambda: defaultdict(list))

    def measure(ports: dict[str, int]) -> None:
        testbed.tune_links()
        for _, (name, port), kind in product(range(rounds), ports.items(), KINDS):
            figures = requests(testbed, Target(name, (f"{testbed.address}:{port}",), ("", 0)), 1, kind=kind)
            seen[f"requests a second; connections: {kind}"][name].append(figures["requests"][1])
            seen[f"µs of the forwarder for a request; connections: {kind}"][name].append(figures["forwarder's CPU"][1])

    with forwarder_lab("gale-proxied") as testbed:
        prepare(testbed)
        measure({WITH: PORTS[WITH], WITHOUT: testbed.port("l4")})
        detach_gale(testbed)
        measure({HAPROXY: PORTS[HAPROXY]})
    return {row: {name: round(median(values), 1) for name, values in cells.items()} for row, cells in seen.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", type=Path)
    parser.add_argument("--quick", action="store_true")
    options = parser.parse_args()
    rounds = 1 if options.quick else 3
    text = json.dumps({"results": packet_costs(40 * rounds) | request_costs(rounds), "rounds": rounds}, indent=1)
    print(text)
    if options.json:
        options.json.write_text(text + "\n")


if __name__ == "__main__":
    main()
