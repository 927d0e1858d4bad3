"""Tests the names, namespaces and addresses of a lab."""

import pytest

from gale.errors import ConfigError
from gale_lab.cluster import Lab
from gale_lab.topology import InstanceRole, Topology, UnknownInstanceError, is_lab_namespace


def test_every_instance_has_its_own_name_namespace_and_addresses() -> None:
    topology = Topology("gale", load_balancers=7, nodes=100)
    instances = topology.instances
    assert len(instances) == 108
    for values in (
        [instance.name for instance in instances],
        [instance.namespace for instance in instances],
        [instance.public for instance in instances if instance.public],
        [instance.private for instance in instances if instance.private],
    ):
        assert len(values) == len(set(values))
    assert topology.switch_namespace not in [instance.namespace for instance in instances]


def test_the_default_lab_is_the_one_of_the_manual() -> None:
    topology = Topology()
    assert [instance.name for instance in topology.instances] == [
        "lb-0",
        "lb-1",
        "lb-2",
        "node-0",
        "node-1",
        "node-2",
        "client",
    ]
    assert topology.endpoints == ("10.77.1.10:8080", "10.77.1.11:8080", "10.77.1.12:8080")
    assert topology.api_servers == ("10.77.2.10:5555", "10.77.2.11:5555", "10.77.2.12:5555")
    assert topology.instance("node-1").namespace == "gale-node-1"
    assert topology.client.role is InstanceRole.CLIENT


@pytest.mark.parametrize("sizes", [(0, 3), (8, 3), (3, 0), (3, 101)])
def test_sizes_have_limits(sizes: tuple[int, int]) -> None:
    with pytest.raises(ConfigError, match="a lab has 1 to"):
        Topology("gale", *sizes)


@pytest.mark.parametrize("prefix", ["", ".", "Gale", "a/b", "../../tmp", "-x", "x" * 22])
def test_both_topology_and_lab_refuse_a_prefix_that_is_not_a_plain_word(prefix: str) -> None:
    for constructor in (Topology, Lab):
        with pytest.raises(ConfigError, match="prefix"):
            constructor(prefix)


def test_the_error_for_an_unknown_instance_lists_the_known_ones() -> None:
    with pytest.raises(UnknownInstanceError, match="there are lb-0, node-0, node-1, client") as raised:
        Topology("gale", 1, 2).instance("lb-1")
    assert raised.value.exit_code == 2


@pytest.mark.parametrize(
    ("prefix", "namespace", "expected"),
    [
        ("gale", "gale-lb-0", True),
        ("gale", "gale-node-17", True),
        ("gale", "gale-client", True),
        ("gale", "gale-switch", True),
        ("gale", "gale-e2e-lb-0", False),
        ("gale-e2e", "gale-e2e-lb-0", True),
        ("gale", "gale-lb-", False),
        ("gale", "gale", False),
        ("gale", "other", False),
    ],
)
def test_only_names_that_a_lab_uses_count_as_its_namespaces(prefix: str, namespace: str, expected: bool) -> None:
    assert is_lab_namespace(prefix, namespace) is expected
