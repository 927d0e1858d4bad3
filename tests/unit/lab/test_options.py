"""Tests that gale accepts a lab's configuration files, and that they match the lab's options."""

from pathlib import Path
from typing import Any

import pytest
import tomli

from gale.config import load_lb, load_node
from gale.config.node import NodeTls
from gale.errors import ConfigError
from gale.net.tls import Credentials
from gale_lab import certificates
from gale_lab.options import LabOptions, lb_toml, node_toml
from gale_lab.processes import Process
from gale_lab.store import LabRecord


def test_a_load_balancer_gets_a_configuration_it_accepts(tmp_path: Path) -> None:
    options = LabOptions(checks_timeout="2s", black_list_after_fails=4, enforce_single_configuration=True)
    file = tmp_path / "lb-1.toml"
    file.write_text(lb_toml(options.topology("gale"), options, tmp_path / "state"))
    config = load_lb(file)
    assert config.quorum == ("10.77.2.10:9090", "10.77.2.11:9090", "10.77.2.12:9090")
    assert (config.public_interface, config.private_interface) == ("public", "private")
    assert config.state_directory == tmp_path / "state"
    assert config.enforces
    assert config.warnings == ()


def test_every_instance_of_a_tls_lab_has_a_certificate_with_its_identity(tmp_path: Path) -> None:
    options = LabOptions(load_balancers=2, nodes=1)
    topology = options.topology("gale")
    certificates.issue_all(tmp_path, topology)
    held = {}
    for stem in ("lb-0", "lb-1", "node-0", "operator"):
        files = certificates.files(tmp_path, stem)
        held[stem] = str(Credentials(Path(files["ca"]), Path(files["cert"]), Path(files["key"])).who)
    assert held == {
        "lb-0": "lb 10.77.2.10",
        "lb-1": "lb 10.77.2.11",
        "node-0": "node node-0",
        "operator": "operator operator",
    }
    file = tmp_path / "node-0.toml"
    file.write_text(node_toml(topology, options, "node-0") + certificates.toml(tmp_path, "node-0"))
    config = load_node(file)
    assert (config.name, config.load_balancers) == ("node-0", ("10.77.2.10:7070", "10.77.2.11:7070"))
    assert config.tls == NodeTls(tmp_path / "ca.crt", tmp_path / "node-0.crt", tmp_path / "node-0.key")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"modes": ("l5",)}, "at most once"),
        ({"modes": ("l2", "l2")}, "at most once"),
        ({"modes": ()}, "at least one"),
        ({"modes": ("l2",), "subnets": True}, "on the same link"),
        ({"modes": ("l2",), "one_arm": True}, "virtual"),
        ({"modes": ("l3",), "tunnel": "gre"}, "tunnel"),
        ({"modes": ("l3",), "tunnel": "ipv6"}, "needs IPv6"),
        ({"wireguard": True, "modes": ("l2",)}, "no MAC addresses"),
        ({"far_mtu": 1279}, "1280"),
        ({"nodes_mtu": 1501}, "1500"),
        ({"load_balancers": 3, "members": 0}, "members"),
        ({"load_balancers": 3, "members": 4}, "members"),
    ],
)
def test_impossible_options_are_refused(options: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        LabOptions(**options)


EVERYTHING = LabOptions(
    modes=("l4", "l2", "l3"), tunnel="ipv6", ipv6=True, udp=True, virtual=True, iperf=True, flows=4096
)


def test_every_mode_has_its_services_and_its_own_ports(tmp_path: Path) -> None:
    text = lb_toml(EVERYTHING.topology("gale"), EVERYTHING, tmp_path / "state")
    read = tomli.loads(text)
    addresses = [f"{net}{10 + i}" for i in range(3) for net in ("10.77.9.", "fd77:9::")]
    assert read["public_interface"] == {
        "clients_port": 8080,
        "net_interface_public": "public",
        "hook": "xdp",
        "virtual_addresses": addresses,
    }
    both = {"protocols": ["tcp", "udp"]}
    assert read["forwarding"] == {"mode": "l4", "target_port": 80, "flows": 4096, "learning_time": "3s", **both}
    services = {service.pop("name"): service for service in read["service"]}
    assert all(service.pop("addresses") == addresses for service in services.values())
    assert services == {
        "l2": {"port": 8082, "mode": "l2", **both},
        "l3": {"port": 8083, "mode": "l3", "tunnel": "ipv6", **both},
        "iperf-l4": {"port": 5204, "mode": "l4", **both},
        "iperf-l2": {"port": 5202, "mode": "l2", **both},
        "iperf-l3": {"port": 5203, "mode": "l3", "tunnel": "ipv6", **both},
    }


def test_the_record_keeps_the_options_the_processes_and_the_faults() -> None:
    preloaded, losses = {"lb-0": {"LD_PRELOAD": "some.so"}}, {("lb-0", "lb-1"): 30}
    record = LabRecord(EVERYTHING, {"lb-0": {"lb": Process(7, 8)}}, preloaded, losses)
    assert LabRecord.from_json(record.to_json()) == record


def test_only_members_are_in_the_list(tmp_path: Path) -> None:
    options = LabOptions(load_balancers=5, members=3)
    topology = options.topology("gale")
    file = tmp_path / "some.toml"
    file.write_text(lb_toml(topology, options, tmp_path / "state"))
    assert load_lb(file).quorum == ("10.77.2.10:9090", "10.77.2.11:9090", "10.77.2.12:9090")
    others = [topology.instance(name) for name in ("lb-0", "lb-4")]
    file.write_text(lb_toml(topology, options, tmp_path / "state", others))
    assert load_lb(file).quorum == ("10.77.2.10:9090", "10.77.2.14:9090")
    file.write_text(node_toml(topology, options, "node-0", others))
    assert load_node(file).load_balancers == ("10.77.2.10:7070", "10.77.2.14:7070")
