"""Tests the warnings of --check about interfaces, addresses, ports and permissions that would make a start fail."""

import os
import socket
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from click.testing import CliRunner

from gale.cli import preflight
from gale.cli.config_check import check_lb_config
from gale.cli.lb import main as gale_lb
from gale.cli.node import main as gale_node
from gale.cli.preflight import lb_obstacles, node_obstacles
from gale.config import LbConfig, NodeConfig, TlsFiles, load_lb
from gale.core.config.check import Check
from gale.dataplane.programs import builds
from gale.errors import ConfigError
from gale.linux.bpf import compiler
from gale.net.certificates import issue, make_ca, write
from gale.net.identities import Identity, Role
from gale.net.wireguard_keys import new_private_key, public_key
from tests.rpc.certificates import Folder
from tests.unit.config.files import MINIMAL_LB, MINIMAL_NODE

LB = """
[private_interface]
net_interface_private = "{private}"
node_port = {port}
[public_interface]
net_interface_public = "{public}"
virtual_addresses = ["203.0.113.10"]
[load_balancer_quorum]
addresses = [{{ ip = "{ip}" }}]
"""
NOBODY = "nobody"
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="asks what another user may do")


def config(tmp_path: Path, private: str = "lo", public: str = "lo", ip: str = "127.0.0.1", port: int = 7070) -> Path:
    file = tmp_path / "lb.toml"
    file.write_text(LB.format(private=private, public=public, ip=ip, port=port))
    return file


def test_a_missing_interface_is_reported_with_the_existing_ones(tmp_path: Path) -> None:
    result = CliRunner().invoke(gale_lb, ["--config", str(config(tmp_path, public="eth77")), "--check"])
    assert result.exit_code == 0
    assert (
        "lb.toml: will not work on this machine (see the warnings), although the file itself is valid" in result.output
    )
    warning = "public_interface.net_interface_public: this machine has no interface eth77, it has lo"
    assert f"warning: on this machine it will not work: {warning}" in result.output
    assert "net_interface_private" not in result.output


def test_only_keys_that_the_file_has_are_blamed_and_the_file_has_a_default_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gale.cli.lb.DEFAULT_CONFIG", tmp_path / "lb.toml")
    (tmp_path / "lb.toml").write_text('[public_interface]\nnet_interface_public = "eth77"')
    result = CliRunner().invoke(gale_lb, ["--check"])
    assert (result.exit_code, result.output.count("no interface eth77")) == (0, 1)
    assert "net_interface_private" not in result.output


@pytest.mark.parametrize("can_renew", [True, False])
def test_an_expired_certificate_is_refused_only_if_a_start_would_not_renew_it(tmp_path: Path, can_renew: bool) -> None:
    issued = datetime.now(UTC) - timedelta(days=400)
    authority = make_ca(issued)
    ca, ca_key = write(tmp_path, "ca", authority)
    cert, key = write(tmp_path, "lb", issue(authority, Identity(Role.LOAD_BALANCER, "127.0.0.1"), issued))
    file, before = config(tmp_path), cert.read_bytes()
    tls = f'[tls]\nca = "{ca}"\ncert = "{cert}"\nkey = "{key}"\n' + can_renew * f'ca_key = "{ca_key}"\n'
    file.write_text(file.read_text() + tls)
    result = CliRunner().invoke(gale_lb, ["--config", str(file), "--check"])
    assert (result.exit_code, cert.read_bytes()) == (0 if can_renew else 1, before)
    assert ("will renew it by itself" if can_renew else "expired on") in result.output


def test_a_missing_bcc_is_an_obstacle(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "bcc.py").write_text("raise ImportError('libbcc.so.0 cannot be opened')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setattr(builds, "why_no_bcc", compiler.why_no_bcc.__wrapped__)
    first = next(lb_obstacles(load_lb(config(tmp_path))))
    assert first.startswith("bcc is missing")
    assert first.endswith("(libbcc.so.0 cannot be opened)")


def tls_table(folder: Path, holder: str) -> str:
    """Return a table [tls] with the certificate of a holder such as "node web-1", or else with missing files."""
    certificates, (role, _, name) = Folder(folder), holder.partition(" ")
    if holder:
        certificates.issue(Role(role), name)
    return f'[tls]\nca = "{folder}/ca.crt"\ncert = "{folder}/{name}.crt"\nkey = "{folder}/{name}.key"\n'


@pytest.mark.parametrize(
    ("interface", "listed", "holder", "refusal"),
    [
        ("lo", True, "lb 127.0.0.1", ""),
        ("lo", True, "lb 192.0.2.2", "is for lb 192.0.2.2, and this is lb 127.0.0.1"),
        ("lo", False, "lb 192.0.2.2", "is for lb 192.0.2.2, and this is lb 127.0.0.1"),
        ("eth77", True, "lb 192.0.2.2", ""),  # the file is for another machine
        ("eth77", True, "lb 192.0.2.9", "is for lb 192.0.2.9, and this is lb 127.0.0.1 or lb 192.0.2.2"),
        ("eth77", True, "operator anna", "is for operator anna, and this is lb 127.0.0.1 or"),
        ("eth77", False, "lb 192.0.2.2", ""),
        ("eth77", False, "node web-1", "is for node web-1, and this is a load balancer"),
    ],
)
def test_the_certificate_must_be_that_of_this_machine(
    tmp_path: Path, interface: str, listed: bool, holder: str, refusal: str
) -> None:
    quorum = '[load_balancer_quorum]\naddresses = ["127.0.0.1", "192.0.2.2", "192.0.2.3"]' * listed
    file = tmp_path / "lb.toml"
    file.write_text(MINIMAL_LB.replace("eth0", interface) + tls_table(tmp_path, holder) + quorum)
    result = CliRunner().invoke(gale_lb, ["--config", str(file), "--check"])
    assert (result.exit_code, (refusal or "valid; hash") in result.output) == (1 if refusal else 0, True)


@pytest.mark.parametrize(
    ("holder", "words"),
    [
        ("node web-1", "valid; node web-1"),
        ("node web-2", "is for node web-2, and this is node web-1: gale-ctl tls issue node NAME makes"),
        ("lb 192.168.1.2", "is for lb 192.168.1.2, and this is node web-1"),
        ("", "/.crt: cannot be read: No such file"),
    ],
)
def test_the_certificate_must_be_that_of_this_node(tmp_path: Path, holder: str, words: str) -> None:
    (file := tmp_path / "node.toml").write_text(f'{MINIMAL_NODE}[node]\nname = "web-1"\n{tls_table(tmp_path, holder)}')
    result = CliRunner().invoke(gale_node, ["--config", str(file), "--check"])
    assert (result.exit_code == 0, words in result.output) == ("valid" in words, True)


def test_the_wireguard_key_must_be_on_the_list(tmp_path: Path) -> None:
    key_file, file, listed = tmp_path / "wireguard.key", tmp_path / "lb.toml", new_private_key()
    file.write_text(
        '[public_interface]\nnet_interface_public = "eth77"\n[private_interface]\nnet_interface_private = "gale77"\n'
        f'wireguard = {{ network = "10.99.0.0/16", key_file = "{key_file}" }}\n[load_balancer_quorum]\n'
        f'addresses = [{{ ip = "10.99.0.1", endpoint = "192.0.2.1:51820", key = "{public_key(listed)}" }}]'
    )
    assert any("makes the key" in obstacle for obstacle in lb_obstacles(check_lb_config(file)))
    key_file.write_text(listed)
    check_lb_config(file)
    key_file.write_text(new_private_key())
    with pytest.raises(ConfigError, match="none has the key of"):
        check_lb_config(file)


def test_an_address_that_this_machine_lacks_is_an_obstacle(tmp_path: Path) -> None:
    obstacles = lb_obstacles(load_lb(config(tmp_path, ip="192.0.2.77")))  # a container adds its own
    assert sum("none of 192.0.2.77:9090 is on lo" in obstacle for obstacle in obstacles) == 1


def test_a_port_in_use_is_an_obstacle(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        taken = server.getsockname()[1]
        obstacles = list(lb_obstacles(load_lb(config(tmp_path, port=taken))))
    in_use = f"private_interface.node_port: cannot listen on 127.0.0.1:{taken}: Address already in use"
    assert sum(in_use in obstacle for obstacle in obstacles) == 1  # A machine without BCC adds an obstacle of its own.


@pytest.fixture
def open_path() -> Iterator[Path]:
    """Yield a directory that every user can enter, unlike pytest's own."""
    folder = Path("/var/lib", f"gale-test-{os.getpid()}")
    folder.mkdir(mode=0o755)
    yield folder
    for file in folder.iterdir():
        file.unlink()
    folder.rmdir()


@pytest.fixture
def as_nobody(monkeypatch: pytest.MonkeyPatch) -> str:
    """Pretend that the systemd units are installed and run as an unprivileged user."""
    monkeypatch.setattr(preflight, "_user_of", lambda unit: NOBODY)
    return NOBODY


@needs_root
def test_a_key_that_the_units_user_cannot_read_is_an_obstacle(open_path: Path, as_nobody: str) -> None:
    files = {name: open_path / name for name in ("ca", "cert", "key")}
    for file in files.values():
        file.write_text("")
    files["key"].chmod(0o600)
    (obstacle,) = node_obstacles(NodeConfig("web-1", ("lb:7070",), tls=TlsFiles(**files)))
    assert obstacle.startswith(f"tls.key: {files['key']}: the unit runs as user {as_nobody}, who cannot read it: chown")
    files["key"].chmod(0o644)
    assert not list(node_obstacles(NodeConfig("web-1", ("lb:7070",), tls=TlsFiles(**files))))


@needs_root
@pytest.mark.parametrize(
    ("key", "words"),
    [("lb.key", "write an absolute path"), ("/root/lb.key", "the unit does not see this folder: use /etc/gale/tls")],
)
def test_a_key_that_the_unit_cannot_see_is_an_obstacle(as_nobody: str, key: str, words: str) -> None:
    tls = TlsFiles(Path("/etc/passwd"), Path("/etc/passwd"), Path(key))
    (obstacle,) = node_obstacles(NodeConfig("web-1", ("lb:7070",), tls=tls))
    assert obstacle.startswith(f"tls.key: {key}: ")
    assert obstacle.endswith(words)


@needs_root
def test_an_unwritable_state_directory_is_an_obstacle(tmp_path: Path, open_path: Path, as_nobody: str) -> None:
    def obstacles(directory: Path) -> list[str]:
        file = config(tmp_path)
        file.write_text(f'{file.read_text()}[state]\ndirectory = "{directory}"\n')
        loaded: LbConfig = load_lb(file)
        return [line for line in lb_obstacles(loaded) if line.startswith("state.directory")]

    assert "who cannot write there: install -d -o nobody" in obstacles(open_path / "missing")[0]
    assert "who cannot write there" in obstacles(open_path)[0]
    open_path.chmod(0o777)
    assert "the unit may not write there: systemctl edit gale-lb" in obstacles(open_path)[0]


def test_a_missing_health_command_is_an_obstacle() -> None:
    (obstacle,) = node_obstacles(NodeConfig("web-1", ("lb:7070",), probe=Check(command=("/no/such/check", "-v"))))
    assert obstacle == "health.command: /no/such/check: cannot be run"
    assert not list(node_obstacles(NodeConfig("web-1", ("lb:7070",), probe=Check(command=("/bin/true",)))))
