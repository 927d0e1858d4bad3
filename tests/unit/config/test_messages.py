"""Tests that a mistake in a configuration file gets a message that says what was probably meant."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from gale.config import load_lb, load_node
from gale.config.lb import LbFile
from gale.config.node import NodeFile
from gale.config.reading import keys_in, read, type_at
from gale.core.config.config_change import OPERATOR, change_of
from gale.errors import ConfigError
from gale.kubernetes.config import load_kubernetes
from tests.unit.config.files import MINIMAL_LB as LB
from tests.unit.config.files import MINIMAL_NODE as NODE
from tests.unit.config.files import loaded, refusal

LISTED = f'{LB}[[node]]\naddress = "10.0.0.5"\n'
SERVICE = f'{LB}[[service]]\nname = "web"\nport = 80\n'


@pytest.mark.parametrize(
    ("load", "text", "words"),
    [
        (load_lb, f"{LB}client_port = 80", "public_interface.client_port: unknown key: did you mean clients_port?"),
        (load_lb, f"{LB}port = 80", "did you mean clients_port?"),
        (load_lb, f"{LB}[[nodes]]", "nodes: unknown key: did you mean node?"),
        (load_lb, f"{LB}[[backend]]", "did you mean node?"),
        (load_lb, f"{LB}[Node-Health]", "did you mean node_health?"),
        (load_lb, f"{LB}[[node]]\nadress = '10.0.0.5'", "node[0].adress: unknown key: did you mean address?"),
        (load_lb, f"{LB}target_port = 80", "did you mean target_port in [forwarding]?"),
        (load_lb, f"{LISTED}clients_port = 80", "did you mean clients_port in [public_interface]?"),
        (load_lb, f"{LISTED}maxconn = 5", "maxconn: unknown key: set max_connections in a [[service]]"),
        (load_lb, f"{LISTED}colour = 1", "unknown key: the keys here are name, address, weight"),
        (load_lb, f"{SERVICE}slowstart = '30s'", "service[0].slowstart: unknown key: did you mean slow_start?"),
        (load_lb, f"{SERVICE}check = {{ htpp = '/' }}", "check.htpp: unknown key: did you mean http?"),
        (load_lb, f"{SERVICE}nodes = [{{ node = 'a', wieght = 2 }}]", "did you mean weight?"),
        (load_lb, f"{LB}[load_balancer_quorum]\naddresses = [{{ address = '10.0.0.2' }}]", "did you mean ip?"),
        (load_lb, f"{LISTED}port = 8080", "node[0].port: unknown key: a node has no port of its own: set forwarding."),
        (load_lb, f"{LB}[[node]]\naddress = '10.0.0.5:8080'", "forwarding.target_port"),
        (load_lb, f"{LB}[private_interface]\nnode_port = '7070'", '"7070": must be a whole number from 1 to 65535, wi'),
        (load_lb, f"{LB}[load_balancer_quorum]\naddresses = []", "must be a list of 1 to 7 entries"),
        (load_lb, f"{LB}[load_balancer_quorum]\naddresses = ['lb-1']", '"lb-1": not an IPv4 address'),
        (load_lb, f"{LB}[api]\nsocket = 'lb.sock'", 'must be "off", or an absolute path'),
        (load_node, f"{NODE}[node]\nwieght = 2", "node.wieght: unknown key: did you mean weight?"),
        (load_node, f"{NODE}[helth]", "did you mean health?"),
        (load_node, f"{NODE}weight = 2", "did you mean weight in [node]?"),
        (load_node, f"{NODE}[node]\nbackup = 'true'", "must be true or false, without quotes"),
        (load_kubernetes, "[[pools]]", "did you mean pool?"),
        (load_kubernetes, "[[pool]]\nrange = []", "did you mean ranges?"),
    ],
)
def test_the_message_names_the_remedy(load: Any, text: str, words: str) -> None:
    assert words in refusal(text, load)


def test_files_for_apply_and_calls_of_the_api_get_the_same_suggestions() -> None:
    with pytest.raises(ValueError, match=r"services: unknown key: did you mean service\?"):
        change_of({"services": []}, OPERATOR, whole=True)
    with pytest.raises(ValueError, match=r"did you mean target_port\?"):
        change_of({"service": [{"name": "web", "port": 80, "targetPort": 81}]}, OPERATOR, whole=True)


def test_load_balancers_can_be_listed_as_plain_addresses() -> None:
    quorum = f'{LB}[load_balancer_quorum]\naddresses = ["10.0.0.2", "10.0.0.3:9091", {{ ip = "10.0.0.4" }}]'
    assert loaded(quorum).quorum == ("10.0.0.2:9090", "10.0.0.3:9091", "10.0.0.4:9090")
    node = '[load_balancer]\naddresses = ["10.0.0.2", "lb.example.org:7071"]\n[node]\nname = "web-1"'
    assert loaded(node, load_node).load_balancers == ("10.0.0.2:7070", "lb.example.org:7071")


def wrong_files(root: Any) -> Iterator[dict[str, Any]]:
    """Yield files that give each table, and each key of each table, values of every type."""
    for value in ("", "a b" * 99, -1, 1 << 40, 1.5, True, [], [[]], [1], ["a b"], [{"port": "1"}], {}, {"x": 1}):
        for table in keys_in(type_at(root, "")):
            yield {table: value}
            yield from ({table: {key: value}} for key in keys_in(type_at(root, table)))


@pytest.mark.thorough("it tries many variations")
@pytest.mark.parametrize("root", [LbFile, NodeFile])
def test_no_message_has_the_words_of_the_library(root: Any) -> None:
    messages = []
    for values in wrong_files(root):
        try:
            read(Path("file.toml"), root, values)
        except ConfigError as error:
            messages.append(str(error))
    assert len(messages) > 100
    assert not [message for message in messages if "`" in message or "xpected" in message or "None" in message]
