"""Tests that messages about wrong files, old records and events reveal neither secrets nor clients.

e2e/test_secrets.py searches the outputs of a running cluster.
"""

import pytest

from gale.config import load_node
from gale.core.config.check import Check
from gale.core.config.service import Member, Service
from gale.core.config.shared_config import SharedConfig
from gale.core.state.cluster_state import Transition
from gale.core.status.events import redact_event
from gale.core.text.redaction import redact_record
from tests.unit.config.files import refusal

LB = '[public_interface]\nnet_interface_public = "eth0"\nclients_port = 80\n'
NODE = '[load_balancer]\naddresses = [{ ip = "10.0.0.2" }]\n'
WRONG_KEYS = [
    'command = "mysqladmin -pSesame ping"',
    'command = "PGPASSWORD=Sesame pg_isready"',
    'command = ["", "Sesame"]',
    'command = ["mysqladmin", ["-pSesame"]]',
    'command = { program = "mysqladmin", password = "Sesame" }',
    'command = ["mysqladmin", "-pSesame"], tcp = 3306',
    'http = "health?token=Sesame"',
    'http = "watch:Sesame@example.org/health"',
    'http = "ftp://watch:Sesame@example.org/?token=Sesame"',
    'http = "http://watch:Ses/ame Sesame@example.org/"',
    'http = "http://example.org/?token=Sesame", port = 81',
    'http = ["/?token=Sesame"]',
    'tcp = "redis://:Sesame@localhost"',
    'http = "/", headers = "Authorization: Sesame"',
    'http = "/", headers = ["Authorization: Sesame"]',
    'http = "/", headers = { Authorization = ["Sesame"] }',
    'tcp = 80, headers = { Authorization = "Sesame" }',
]
WRONG_CHECKS = [
    *(f"{{ {keys} }}" for keys in WRONG_KEYS),
    '"http://watch:Sesame@example.org/?token=Sesame"',
    '"/health?token=Sesame"',
    '"mysqladmin -pSesame ping"',
    '["mysqladmin", "-pSesame"]',
    '[{ command = ["mysqladmin", "-pSesame"] }]',
]
GOOD = '{ command = ["mysqladmin", "-pSesame"] }'
WRONG_LB = [
    *(f'{LB}[[node]]\naddress = "10.0.0.5"\ncheck = {check}\n' for check in WRONG_CHECKS),
    *(f"{LB}[node_health]\ncheck = {check}\n" for check in WRONG_CHECKS),
    f'{LB}[[service]]\nname = "db"\nport = 81\nnodes = {{ node = "10.0.0.5", check = {GOOD} }}\n',
    f'service = [[{{ name = "db", check = {GOOD} }}]]\n{LB}',
]
WRONG_NODE = [
    *(f"health = {check}\n{NODE}" for check in WRONG_CHECKS),
    f'{NODE}[node]\nweight_command = "load --token Sesame"\n',
    f'{NODE}[wireguard]\naddress = "10.99.0.2/16"\nkey = ["Sesame"]\n',
]


def test_a_refused_value_is_shown_without_its_secrets() -> None:
    messages = [*map(refusal, WRONG_LB), *(refusal(text, load_node) for text in WRONG_NODE)]
    assert [message for message in messages if "Sesame" in message] == []


def test_the_hash_of_a_configuration_with_secrets_is_that_of_version_0_4() -> None:
    member = Member("10.0.0.5", check=Check(command=("check", "--password", "Sesame")))
    shared = SharedConfig(services=(Service("db", 81, 81, nodes=(member,), check=Check(http="/?token=Sesame")),))
    assert shared.hash == "758c97825a4b61dd"
    assert "Sesame" not in f"{shared.pairs} {shared!r}"


@pytest.mark.parametrize(
    ("recorded", "shown"),
    [
        (
            "check command pg -W Sesame #0123456789ab -> command pg -W Sesame #ba9876543210; port 1 -> 2",
            "check command pg *** #0123456789ab -> command pg *** #ba9876543210; port 1 -> 2",
        ),
        ("check none -> command pg -W Ses", "check none -> command pg ***"),
        ("check http /?token=Sesame #0123456789ab -> none", "check http /?*** #0123456789ab -> none"),
        ("check none -> command pg *** timeout 1s #0123456789ab", ""),
        ("check none -> command /bin/true #0123456789ab", ""),
        ("an operator's command: the disk is full", ""),
    ],
)
def test_records_of_earlier_releases_are_shown_without_secrets(recorded: str, shown: str) -> None:
    assert redact_record(recorded) == (shown or recorded)


@pytest.mark.parametrize(
    ("subject", "before", "cause"),
    [
        ("client 192.0.2.7", "admitted", "an operator's ban"),
        ("clients", "admitted", "192.0.2.7, 192.0.2.8; the ban has ended"),
        ("flows", "3 of client 192.0.2.7", "an operator ends them"),
    ],
)
def test_events_name_clients_only_to_authorised_readers(subject: str, before: str, cause: str) -> None:
    event = Transition(sequence=7, time_ms=0, subject=subject, before=before, after="changed", cause=cause)
    assert redact_event(event, with_clients=True) == event
    hidden = redact_event(event, with_clients=False)
    assert "192.0.2" not in repr(hidden)
    assert hidden.sequence == 7
