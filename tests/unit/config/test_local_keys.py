"""Tests the keys of lb.toml that name a program on this machine: [local_check] and address_command."""

import pytest

from gale.config.address_command import AddressCommand
from gale.config.health import LocalProbe
from gale.core.config.check import Check
from tests.unit.config.files import MINIMAL_LB, loaded, refusal


def test_a_file_may_only_move_an_address_to_a_local_program() -> None:
    config = loaded(
        MINIMAL_LB + 'clients_port = false\n[[floating_address]]\npublic = ["192.0.2.9"]\n[local_check]\ntcp = 443'
    )
    assert config.local_check == LocalProbe(Check(tcp=443), 1.0, 1.0)
    assert (config.shared.services, config.warnings) == ((), ())


@pytest.mark.parametrize(
    ("value", "command"),
    [
        ('["a", "b c"]', AddressCommand(("a", "b c"), ("a", "b c"))),
        ('{ gained = ["a"], lost = ["b"] }', AddressCommand(("a",), ("b",))),
        ('{ lost = ["b"] }', AddressCommand((), ("b",))),
        ('{ lost = ["b"], repeat = false }', AddressCommand((), ("b",), repeat=False)),
    ],
)
def test_an_address_command_is_a_list_or_a_table(value: str, command: AddressCommand) -> None:
    assert loaded(MINIMAL_LB + f"address_command = {value}").address_command == command


def test_neither_key_is_shared_or_shown_with_its_secrets() -> None:
    config = loaded(MINIMAL_LB + 'address_command = ["curl", "Sesame"]\n[local_check]\ncommand = ["pgrep", "Sesame"]')
    assert config.shared == loaded(MINIMAL_LB).shared
    assert config.own["local_check"] == "command pgrep ***"
    assert config.own["public_interface.address_command"] == "gained: curl ***; lost: curl ***"
    assert "Sesame" not in str(config.own)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('address_command = "curl Sesame"', 'address_command = "curl ***": write the program and its arguments'),
        ("address_command = []", "address_command = []: write the program"),
        ("address_command = { repeat = false }", "name a command for gained, lost or both"),
        ("address_command = {}", "name a command for gained, lost or both"),
        ('address_command = ["curl", "Sesame", 1]', 'address_command[2] = "***": must be text'),
        ('address_command = { gained = "curl Sesame" }', 'address_command.gained = "curl ***": write the program'),
        ('address_command = { gained = ["", "Sesame"] }', "address_command.gained = "),
        ('address_command = { gaind = ["curl", "Sesame"] }', "did you mean gained?"),
        ("[local_check]", "local_check: say what to check"),
        ('[local_check]\nhttp = "/?key=Sesame"', "local_check: name the port"),
        ('[local_check]\ncommand = "pgrep Sesame"', 'local_check.command = "pgrep ***"'),
        ('[local_check]\ntcp = 443\ninterval = "1"', "local_check.interval"),
    ],
)
def test_a_mistake_is_named_without_secrets(text: str, message: str) -> None:
    line = refusal(MINIMAL_LB + text)
    assert message in line
    assert "Sesame" not in line
