"""Tests that every new UDP service needs a check, and that those which earlier versions accepted stay in force."""

from pathlib import Path
from typing import Any

import pytest

from gale.cli.config_check import check_lb_config
from gale.core.changes.validation import unchecked_services
from gale.core.config.config_change import FILE, OPERATOR, change_of
from gale.core.state.commands import AuditInfo, Configure
from gale.core.state.outcome import Applied, Rejected
from gale.core.steps import at_once
from tests.unit.check_rig import WEB as WEB_FILE
from tests.unit.check_rig import A, Rig, named, rig_fixture  # noqa: F401
from tests.unit.config.files import MINIMAL_LB
from tests.unit.service_log import MAIL, WEB, file_of

DNS = {"name": "dns", "port": 53, "protocols": ["udp"]}
DNS_FILE = 'service = [{ name = "web", port = 80 }, { name = "dns", port = 53, protocols = ["udp"] }]\n'
REFUSAL = "service dns: check: it uses only UDP, which has no default check, and one has none"


@pytest.mark.parametrize(
    ("service", "node", "is_checked"),
    [
        ({}, {}, False),
        ({}, {"check": {"http": "/"}}, False),
        ({"nodes": ["10.1.0.9"]}, {}, False),
        ({"nodes": ["dns+a.example"]}, {}, False),
        ({"nodes": [{"node": "one", "check": {"ping": True}}, "10.1.0.9"]}, {}, False),
        ({"nodes": [{"node": "one", "check": {"ping": True}}]}, {}, True),
        ({"nodes": ["an-agent"]}, {}, True),
        ({"check": {"protocol": "dns", "query": "a.example"}}, {}, True),
        ({"protocols": ["tcp", "udp"]}, {}, True),
        ({}, {"check": {"ping": True}}, True),
        ({}, {"check": {"tcp": 22}}, True),
        ({}, {"services": ["web"]}, True),
    ],
)
def test_the_check_of_another_service_does_not_count(
    service: dict[str, Any], node: dict[str, Any], is_checked: bool
) -> None:
    shared = file_of(WEB, DNS | service, node=[{"name": "one", "address": A} | node])
    assert list(at_once(unchecked_services(shared))) == ([] if is_checked else ["dns"])


def refusal(rig: Rig, service: dict[str, Any]) -> str:
    change = rig.lb.configurator().change(change_of({"service": [service]}, OPERATOR, False), AuditInfo("anna", ""))
    outcome = rig.loop.run_until_complete(change)
    return outcome.reason if isinstance(outcome, Rejected) else ""


def test_a_command_and_an_edit_are_refused(rig: Rig) -> None:
    rig.load(WEB_FILE + named(one=A))
    assert refusal(rig, DNS).startswith(REFUSAL)
    rig.load(DNS_FILE + named(one=A))
    assert REFUSAL in rig.lb.local_status().problems["configuration"]
    assert "dns" not in rig.lb.state.shared.by_name


def test_a_first_file_is_refused_until_it_has_the_check(rig: Rig) -> None:
    rig.load(DNS_FILE + named(one=A))
    assert REFUSAL in rig.lb.local_status().problems["configuration"]
    rig.load(DNS_FILE + named(one=A) + "check = { ping = true }\n")
    assert rig.lb.state.config_in_log
    assert "configuration" not in rig.lb.local_status().problems


def test_a_service_that_an_earlier_version_has_accepted_blocks_nothing(rig: Rig) -> None:
    rig.load(WEB_FILE + named(one=A))
    accepted = Configure(0, change_of({"service": [DNS]}, FILE, False))
    assert isinstance(rig.loop.run_until_complete(rig.consensus.propose(accepted)), Applied)
    rig.load(DNS_FILE + named(one=A, two="10.1.0.9"), wait_s=5)
    assert "configuration" not in rig.lb.local_status().problems
    assert len(rig.lb.state.slot_owners("dns")) == 2
    assert not refusal(rig, MAIL)
    assert "service syslog: check" in refusal(rig, DNS | {"name": "syslog", "port": 514})


def test_such_a_file_still_loads_with_a_warning(tmp_path: Path) -> None:
    (file := tmp_path / "lb.toml").write_text(DNS_FILE + MINIMAL_LB + named(one=A))
    assert any(REFUSAL in warning for warning in check_lb_config(file).warnings)
