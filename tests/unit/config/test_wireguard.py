"""Tests the WireGuard settings of lb.toml and node.toml, and the key files."""

from pathlib import Path

import pytest

from gale.cli.subcommands.wireguard import make_key
from gale.config import load_node
from gale.config.wireguard import WireGuardLoadBalancer, invitation
from gale.errors import ConfigError
from gale.net.wireguard_keys import new_private_key, public_key, read_key
from tests.unit.config.files import MINIMAL_LB, loaded, refusal

KEY = public_key(new_private_key())
ENTRY = f'{{ ip = "10.99.0.1", endpoint = "198.51.100.2:51820", key = "{KEY}" }}'
NETWORK = '[private_interface.wireguard]\nnetwork = "10.99.0.0/16"\n'


def lb_toml(entries: str = ENTRY, table: str = NETWORK) -> str:
    private = f'[private_interface]\nnet_interface_private = "gale0"\n{table}'
    return f"{private}{MINIMAL_LB}[load_balancer_quorum]\naddresses = [{entries}]\n"


def test_the_network_of_load_balancers() -> None:
    wireguard = loaded(lb_toml()).wireguard
    assert wireguard
    assert (wireguard.network, wireguard.key_file) == ("10.99.0.0/16", Path("/var/lib/gale/wireguard.key"))
    assert wireguard.members == (WireGuardLoadBalancer("10.99.0.1", "198.51.100.2:51820", KEY),)
    assert loaded(lb_toml('{ ip = "10.99.0.1" }', "")).wireguard is None


@pytest.mark.parametrize(
    ("entries", "table", "why"),
    [
        ('{ ip = "10.99.0.1" }', NETWORK, "needs the load balancer's endpoint and key"),
        (ENTRY, "", "the file has no WireGuard table"),
        (ENTRY.replace("198.51.100.2:", "lb.example:"), NETWORK, 'write e.g. "198.51.100.2:51820"'),
        (ENTRY.replace(KEY, "AAAA"), NETWORK, "not a public key"),
        (ENTRY.replace("10.99", "10.98"), NETWORK, "is not in private_interface.wireguard.network"),
        (f"{ENTRY}, {ENTRY.replace('0.1', '0.2')}", NETWORK, "lists a key twice"),
        (ENTRY, NETWORK.replace("0.0/16", "0.1/16"), "has host bits set"),
        (ENTRY, NETWORK.replace("/16", "/31"), 'write e.g. "10.99.0.0/16"'),
    ],
)
def test_invalid_settings_are_refused_in_one_line(entries: str, table: str, why: str) -> None:
    assert why in refusal(lb_toml(entries, table))


def test_an_invitation_is_a_whole_configuration() -> None:
    private_key, member = new_private_key(), WireGuardLoadBalancer("10.99.0.1", "[fd00::1]:51820", KEY)
    text = invitation("web-1", "10.99.0.17/16", private_key, [(member, 7071)])
    config = loaded(text, load_node)
    assert (config.name, config.load_balancers, config.address) == ("web-1", ("10.99.0.1:7071",), "10.99.0.17")
    assert config.wireguard
    assert (config.wireguard.members, config.wireguard.invitation) == ((member,), private_key)
    assert private_key not in repr(config)
    line = refusal(text.replace(private_key, "secret"), load_node)
    assert "wireguard.key: not a WireGuard key" in line
    assert "secret" not in line


def test_a_key_is_made_once_and_only_its_owner_reads_it(tmp_path: Path) -> None:
    file = tmp_path / "state" / "wireguard.key"
    with pytest.raises(ConfigError, match="gale-ctl wireguard key --file"):
        read_key(file)
    key = make_key(file)
    assert make_key(file) == read_key(file) == key
    assert file.stat().st_mode & 0o777 == 0o600
    file.write_text("no key\n")
    with pytest.raises(ConfigError, match="not a WireGuard private key"):
        make_key(file)
