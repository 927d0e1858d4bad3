"""Tests the files and units that `gale-ctl cluster init`, `cluster join` and `node join` write."""

import re
import shutil
import sys
from ipaddress import IPv4Interface
from pathlib import Path

import pytest

from gale.cli.setup import archive, files, network, unit
from gale.cli.setup.files import LB, allow_founding, lb_toml, node_toml
from gale.cli.subcommands import cluster_init, joining
from gale.codec.backup import pack_backup
from gale.config import load_lb, load_node
from gale.config.lb import parse_lb
from gale.core.backup import Origin
from gale.core.floating.held_addresses import HeldAddresses
from gale.core.state.cluster_state import ClusterState, Reference
from gale.core.steps import at_once
from gale.dataplane.listening.services import require_unassigned
from gale.errors import ConfigError, HostError
from gale.net.joining import Reply, Token
from tests.support.ctl import Ctl

ADDRESS = "192.168.1.50"
ONE_ADDRESS = {"floating_address": [{"public": [ADDRESS], "source": [ADDRESS]}]}
FIRST = lb_toml("eth0", "eth0", ["192.168.1.2:9090"], ONE_ADDRESS, {})


def test_the_first_file_is_short_and_has_only_the_services_that_are_added() -> None:
    config = parse_lb(LB.config, FIRST)
    assert (config.managed, config.shared.services, config.warnings) == (True, (), ())
    assert len([line for line in FIRST.splitlines() if line and not line.startswith("#")]) <= 16
    config = parse_lb(LB.config, FIRST + '[[service]]\nname = "web"\nport = 80\n')
    assert (list(config.shared.by_name), config.warnings) == (["web"], ())


@pytest.mark.parametrize("text", [FIRST, node_toml("web-1", ["192.168.1.2:9090"], 7070, 5554)])
def test_the_comments_name_only_files_that_this_installation_has(text: str) -> None:
    (path,) = re.findall(r"(?m)^#.* (/\S+)", text)
    assert path.endswith("/reference/keys.md")
    assert Path(path).is_file()


def test_a_new_load_balancer_gets_the_shared_tables_and_the_ports() -> None:
    more = '[[service]]\nname = "db"\nport = 5432\nnodes = ["192.168.1.21"]\ncheck = { command = ["ok", "a\\"b"] }\n'
    shared = parse_lb(LB.config, FIRST + more).shared
    ports = {"node_port": 7071, "api_port": 5555, "load_balancer_port": 9191}
    text = lb_toml("eth0", "eth0", ["192.168.1.2:9191", "192.168.1.3:9191"], shared.tables(), ports, 6000)
    config = parse_lb(LB.config, text)
    assert config.shared.digest == shared.digest
    assert (config.node_port, config.quorum) == (7071, ("192.168.1.2:9191", "192.168.1.3:9191"))
    assert config.tls
    assert config.tls.join_port == 6000


def test_a_nodes_file_names_the_port_for_checks(tmp_path: Path) -> None:
    (tmp_path / "node.toml").write_text(node_toml("web-1", ["192.168.1.2:9090"], 7071, 5554))
    config = load_node(tmp_path / "node.toml")
    assert (config.name, config.load_balancers) == ("web-1", ("192.168.1.2:7071",))
    assert config.tls
    assert config.tls.renew


def test_an_address_is_its_own_source_only_for_l4_on_one_interface() -> None:
    with pytest.raises(ConfigError, match="service video is l3, so its nodes would take that address"):
        parse_lb(LB.config, FIRST + '[[service]]\nname = "video"\nport = 80\nmode = "l3"\n')
    with pytest.raises(ConfigError, match='does not work with announce = "route"'):
        parse_lb(LB.config, FIRST.replace("clients_port", 'announce = "route"\nclients_port'))
    with pytest.raises(HostError, match="needs one interface for both sides"):
        require_unassigned(parse_lb(LB.config, FIRST).shared.floating, "eth1", "eth0")


def test_a_key_is_private_and_never_overwritten(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "ETC", tmp_path / "gale")
    LB.write(LB.key, b"first")
    LB.write(LB.key, b"second")
    assert LB.key.read_bytes() == b"first"
    assert [path.stat().st_mode & 0o777 for path in (LB.key, LB.directory)] == [0o600, 0o700]


def test_the_interface_follows_from_the_address(monkeypatch: pytest.MonkeyPatch) -> None:
    present = [("eth0", IPv4Interface("192.168.1.2/24")), ("eth1", IPv4Interface("203.0.113.2/24"))]
    monkeypatch.setattr(network, "own_addresses", lambda: present)
    assert network.place_of("203.0.113.10", None, "--interface") == ("eth1", "203.0.113.2")
    assert network.place_of("198.51.100.1", "eth1", "--interface") == ("eth1", "203.0.113.2")
    for address, interface, reason in (
        ("198.51.100.1", None, "in no network of this machine, which has 192.168.1.2/24 on eth0"),
        ("192.168.1.255", None, "first or last address"),
        (ADDRESS, "eth7", "no such interface"),
    ):
        with pytest.raises(ConfigError, match=reason):
            network.place_of(address, interface, "--interface")


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the root of an empty machine without systemd, which has a public network, a private one and Docker."""
    present = [
        ("eth0", IPv4Interface("203.0.113.2/24")),
        ("eth1", IPv4Interface("192.168.1.2/24")),
        ("docker0", IPv4Interface("172.17.0.1/16")),
    ]
    monkeypatch.setattr(network, "own_addresses", lambda: present)
    monkeypatch.setattr(network, "find_owner", lambda *_: "")
    monkeypatch.setattr(unit, "has_systemd", lambda: False)
    monkeypatch.setattr(files, "ETC", tmp_path / "etc")
    monkeypatch.setattr(cluster_init, "STATE_DIRECTORY", tmp_path / "state")
    monkeypatch.setattr(cluster_init, "allow_founding", lambda _, backup: allow_founding(tmp_path / "state", backup))
    for check in ("require_root", "require_capabilities"):
        monkeypatch.setattr(cluster_init, check, lambda: None)
    return tmp_path


@pytest.mark.parametrize(
    ("networks", "default_route", "public"),
    [
        (("2001:db8::/64", "203.0.113.0/24"), "docker0", "eth0"),
        (("192.0.2.0/31",), "eth0", "eth0"),
        (("192.0.2.0/31",), "eth1", None),
    ],
    ids=["the same subnet", "a link for each machine", "only the private route"],
)
def test_join_finds_the_public_interface_of_a_routed_cluster(
    machine: Path, monkeypatch: pytest.MonkeyPatch, networks: tuple[str, ...], default_route: str, public: str | None
) -> None:
    monkeypatch.setattr(network, "place_towards", lambda _: (default_route, ""))
    shared = {"floating_address": [{"public": ["198.51.100.20"]}], "public_interface": {"announce": "route"}}
    reply = Reply(shared=shared, held=HeldAddresses(), public_networks=networks)
    if public:
        assert joining._check_networks(reply, None, "eth1") == public
    else:
        with pytest.raises(ConfigError, match="--interface: name the interface"):
            joining._check_networks(reply, None, "eth1")


def init(line: str, code: int) -> str:
    return Ctl()(f"cluster init {line}", code=code)


def test_init_opens_no_control_port_on_a_public_address_unasked(machine: Path) -> None:
    assert "is also in 192.168.1.0/24 on eth1, but without --source" in init("--address 203.0.113.10", 2)
    assert not list(machine.iterdir())
    assert "warning" not in init("--address 203.0.113.10 --source 203.0.113.10", 0)


def test_init_warns_of_a_second_network_and_later_names_all_obstacles(machine: Path) -> None:
    assert "If they are in 203.0.113.0/24 on eth0 instead" in init(f"--address {ADDRESS}", 0)
    (refusal,) = init("--address 203.0.113.2", 1).splitlines()
    for obstacle in ("lb.toml", "ca.key", f"{machine}/state", "cluster reset", "--source", "machine's own address"):
        assert obstacle in refusal


@pytest.mark.parametrize("has_saved_files", [True, False])
def test_init_from_a_backup_keeps_the_saved_authority_and_settings(machine: Path, has_saved_files: bool) -> None:
    init("--address 203.0.113.10 --source 192.168.1.110", 0)
    text = LB.config.read_text().replace("[private_interface]", "[private_interface]\nnode_port = 7071")
    LB.config.write_text(
        text + f'[state]\ndirectory = "{machine}/state"\n[web]\nport = 8000\n[[service]]\nname = "web"\nport = 80\n'
    )
    authority, key, shared = LB.ca.read_bytes(), LB.key.read_bytes(), load_lb(LB.config).shared
    state = ClusterState(reference=Reference(shared, False))
    (machine / "backup").write_bytes(at_once(pack_backup(state, Origin(1, "192.168.1.2:9090", "0.5.0"))))
    assert "exists already" in init(f"--from-backup {machine}/backup", 1)
    shutil.rmtree(machine / "state")
    if not has_saved_files:
        shutil.rmtree(machine / "etc")
    printed = init(f"--from-backup {machine}/backup", 0)
    config = load_lb(LB.config)
    assert ("stay valid" if has_saved_files else "has a new one") in printed
    assert (LB.ca.read_bytes() == authority, LB.key.read_bytes() == key) == (has_saved_files, False)
    assert (config.node_port, config.file.web.port) == ((7071, 8000) if has_saved_files else (7070, 5556))
    assert (config.shared.digest, config.private_interface) == (shared.digest, "eth1")
    assert (machine / "state/start.backup").exists()


def test_init_names_the_settings_from_before_a_reset_that_no_backup_has(machine: Path, monkeypatch) -> None:
    monkeypatch.setattr(archive, "ARCHIVE", machine / "old")
    addresses = "--address 203.0.113.10 --source 192.168.1.110"
    assert "warning" not in init(addresses, 0)
    more = '[local_check]\ntcp = 80\n[node_health]\nchecks_timeout = "9s"\n[[service]]\nname = "web"\nport = 81\n'
    LB.config.write_text(LB.config.read_text() + more)
    folder = archive.move_away([machine / "etc", machine / "state"])
    assert f"also set local_check.tcp: copy what you need from {folder}{LB.config}" in init(addresses, 0)


def test_a_cut_token_is_refused_without_being_shown() -> None:
    token = Token("0" * 8, "1" * 32, "2" * 32)
    assert (Token.parse(f" {token.text}\n"), len(token.text)) == (token, 74)
    with pytest.raises(ConfigError, match="not a whole token") as refusal:
        Token.parse(token.text[:-1])
    assert token.secret not in str(refusal.value)


@pytest.mark.parametrize("role", ["lb", "node"])
def test_a_unit_finds_an_installation_in_a_home_directory(role: str, monkeypatch: pytest.MonkeyPatch) -> None:
    venv = "/home/anna/100% pipx/gale"
    monkeypatch.setattr(sys, "prefix", venv)
    monkeypatch.setattr(sys, "executable", f"{venv}/bin/python")
    lines = unit.for_this_installation((unit.UNITS / f"gale-{role}.service").read_text(), role).splitlines()
    python = '"/home/anna/100%% pipx/gale/bin/python"'
    assert f"ExecStart={python} -I -m gale.cli.{role} --config /etc/gale/{role}.toml" in lines
    assert "TemporaryFileSystem=/home:ro /root:ro /run/user:ro" in lines
    assert any(line.startswith("BindReadOnlyPaths=") and '"/home/anna/100%% pipx/gale"' in line for line in lines)
    assert not [line for line in lines if "/usr/bin/gale" in line]
