"""Tests that the import's advice is true for the configuration as a whole, and not only for a line by itself."""

import pytest

from gale.importers.machine import Machine
from gale.importers.model import Effect
from gale.importers.plan import ImportPlan, plan
from tests.unit.importing import different, imported, planned

QUEUE = "listen queue\n mode tcp\n bind 192.0.2.100:1883\n server a 192.0.2.21:1883 check\n"
VRRP = "vrrp_instance entry {\n interface eth0\n virtual_ipaddress {\n  192.0.2.100/24\n }\n}\n"
STANDBY = Machine({}.get, {"eth0": ["192.0.2.11"]})
HOLDER = Machine({}.get, {"eth0": ["192.0.2.11", "192.0.2.100"]})


@pytest.mark.parametrize(("line", "what"), [("maxconn", "number"), ("maxconnrate", "rate"), ("maxsessrate", "rate")])
def test_a_global_limit_that_protects_the_servers_is_a_difference(line: str, what: str) -> None:
    (note,) = planned("haproxy", f"global\n {line} 50\n{QUEUE}").notes
    assert note.effect is Effect.DIFFERS
    assert f"does not limit the total {what}" in note.advice


HTTP_LINES = ["option forwardfor", "option forwarded", "errorfile 503 /e", "timeout http-request 5s", "cookie a insert"]


@pytest.mark.parametrize("line", HTTP_LINES)
def test_a_line_for_http_matters_only_if_an_imported_service_has_that_mode(line: str) -> None:
    defaults = f"defaults base\n mode http\n {line}\n"
    web = "listen web\n bind 192.0.2.100:80\n server a 192.0.2.21 check\n"
    assert not different(planned("haproxy", defaults + QUEUE))
    assert not different(planned("haproxy", f"{QUEUE} {line}\n"))
    assert 3 not in different(planned("haproxy", defaults + QUEUE + web.replace(":80", ":443 ssl crt /a")))
    assert 3 not in different(planned("haproxy", f"{defaults}{QUEUE}defaults\n mode http\n{web}"))
    assert 3 in different(planned("haproxy", defaults + QUEUE + web))
    assert 3 in different(planned("haproxy", f"{defaults}{QUEUE}defaults more from base\n{web}"))


def with_vrrp(haproxy: str, machine: Machine, vrrp: str = VRRP) -> ImportPlan:
    return plan([imported("haproxy", haproxy), imported("keepalived", vrrp, file="vrrp")], machine)


def test_a_wildcard_serves_the_address_of_keepalived_on_a_standby_too() -> None:
    wildcard = QUEUE.replace("192.0.2.100", "*")
    assert not [note for note in with_vrrp(wildcard, STANDBY).notes if "none at" in note.advice]
    elsewhere = VRRP + VRRP.replace("eth0", "eth1").replace("192.0.2.100", "198.51.100.1")
    assert any(note.advice.endswith("none at 198.51.100.1") for note in with_vrrp(wildcard, STANDBY, elsewhere).notes)


@pytest.mark.parametrize("other", ["", QUEUE.replace("queue", "other"), " bind 192.0.2.100:1883\n"])
def test_the_holder_and_the_standby_get_the_same_result(other: str) -> None:
    text = QUEUE.replace("192.0.2.100", "*") + other
    assert with_vrrp(text, STANDBY) == with_vrrp(text, HOLDER)
