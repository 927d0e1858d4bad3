"""Tests that the inventories and the containers use the same machines as the Vagrantfile."""

import re
from pathlib import Path

import pytest

from e2e.containers.fleet import NUMBERS
from e2e.containers.machines import NETWORKS

ROOT = Path(__file__).parents[3]


@pytest.fixture
def machines() -> dict[str, str]:
    """Return the private address of each machine in the Vagrantfile."""
    return dict(re.findall(r'"([\w-]+)" => "([\d.]+)"', (ROOT / "Vagrantfile").read_text()))


@pytest.mark.parametrize(
    ("inventory", "variable"), [("e2e-hosts", "gale_address"), ("wireguard-hosts", "gale_wireguard_endpoint")]
)
def test_an_inventory_has_the_addresses_of_the_vagrantfile(
    machines: dict[str, str], inventory: str, variable: str
) -> None:
    text = (ROOT / f"ansible/{inventory}.ini").read_text()
    listed = re.findall(rf"^([\w-]+)\.local(?:.* {variable}=([\d.]+))?", text, re.MULTILINE)
    assert [name for name, _ in listed] == list(machines)
    addresses = {name: address for name, address in listed if address}
    assert addresses.items() <= machines.items()
    assert {name for name in machines if name.startswith("lb-")} <= set(addresses)


def test_the_containers_have_the_addresses_of_the_vagrantfile(machines: dict[str, str]) -> None:
    assert {name: f"{NETWORKS['eth2'][1]}.{number}" for name, number in NUMBERS.items()} == machines
