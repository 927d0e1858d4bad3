"""Tests that the import's advice is true for the configuration as a whole, and not only for a line by itself."""

import pytest

from gale.importers.machine import Machine
from gale.importers.model import Effect
from gale.importers.plan import ImportPlan, plan
from tests.unit.importing import TWO_CARDS, different, imported, lost, planned

QUEUE = "listen queue\n mode tcp\n bind 192.0.2.100:1883\n server a 192.0.2.21:1883 check\n"
VRRP = "vrrp_instance entry {\n interface eth0\n virtual_ipaddress {\n  192.0.2.100/24\n }\n}\n"
STANDBY = Machine({}.get, {"eth0": ["192.0.2.11"]})
HOLDER = Machine({}.get, {"eth0": ["192.0.2.11", "192.0.2.100"]})


@pytest.mark.parametrize(("line", "what"), [("maxconn", "number"), ("maxconnrate", "rate"), ("maxsessrate", "rate")])
def test_a_global_limit_that_protects_the_servers_is_a_difference(line: str, what: str) -> None:
    (note,) = planned("haproxy", f"global\n {line} 50\n{QUEUE}").notes
    assert note.effect is Effect.DIFFERS
    assert f"does not limit the total {what}" in note.advice


HTTP_LINES = ["errorfile 503 /e", "timeout http-request 5s", "cookie a insert"]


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


WEB = "defaults\n mode http\n {}\nfrontend a\n bind :80\n default_backend b\n {}\nbackend b\n {}\n server c 10.0.0.1\n"
HEADERS = [
    *(f"option {name}" for name in ("forwardfor", "forwarded", "originalto", "http-restrict-req-hdr-names delete")),
    *(f"http-request {action}-header X-User a b" for action in ("set", "add", "del", "replace")),
    *("http-request replace-value X a b", "http-request set-src hdr(x)", "reqadd X:1", "reqidel ^X"),
]
OTHERS = [
    *("reqirep ^X Y", "source 0.0.0.0 usesrc clientip", "source 10.0.0.99"),
    *("default-server source 0.0.0.0 usesrc client", "default-server send-proxy-v2-ssl-cn"),
    *("default-server send-proxy-v2 proxy-v2-options unique-id", "default-server set-proxy-v2-tlv-fmt(0xE0) a"),
]


@pytest.mark.parametrize("line", HEADERS + OTHERS)
@pytest.mark.parametrize("number", [3, 7, 9], ids=["defaults", "frontend", "backend"])
def test_a_service_stays_if_its_servers_would_lose_a_header_or_an_address(line: str, number: int) -> None:
    if number == 7 and line.startswith("default-server"):
        number = 9  # A frontend has no servers.
    result = planned("haproxy", WEB.format(*(line if place == number else "" for place in (3, 7, 9))))
    assert not result.services
    assert "may grant access" in lost(result)[number]


def test_deleting_the_lines_that_the_notes_name_takes_the_service() -> None:
    text = WEB.format("option forwardfor", "http-request del-header X-User", "option originalto")
    named = {number for number, advice in lost(planned("haproxy", text)).items() if "delete this" in advice}
    assert named == {3, 7, 9}
    rest = "\n".join(line for number, line in enumerate(text.split("\n"), 1) if number not in named)
    assert planned("haproxy", rest).services


def test_a_header_under_a_condition_keeps_only_its_own_section() -> None:
    assert not planned("haproxy", WEB.format("", ".if defined(A)\n option forwardfor\n.endif", "")).services
    assert planned("haproxy", WEB.format("", ".if defined(A)\nlisten x\n option forwardfor\n.endif", "")).services


@pytest.mark.parametrize("line", HEADERS)
def test_a_header_that_haproxy_does_not_send_keeps_no_service(line: str) -> None:
    texts = [f"defaults\n mode http\n {line}\n{QUEUE}", f"{QUEUE} {line}\n"]
    if line.startswith("option"):
        texts.append(WEB.format(line, *[f"no {line}".removesuffix(" delete")] * 2))
    for text in texts:
        result = planned("haproxy", text)
        assert (len(result.services), lost(result)) == (1, {})


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        ("ipvsadm", "-A -t 192.0.2.100:80\n-a -t 192.0.2.100:80 -r 10.9.0.5 -m"),
        ("ipvsadm", "-A -t 192.0.2.100:80\n-a -t 192.0.2.100:80 -r 10.9.0.2 -g"),  # This server is local.
        ("keepalived", "virtual_server 192.0.2.100 80 {\n real_server 10.9.0.5 80 {\n }\n}"),
        ("keepalived", "virtual_server 192.0.2.100 80 {\n lb_kind TUN\n real_server 10.9.0.2 80 {\n }\n}"),
    ],
)
def test_a_service_and_its_address_stay_with_ipvs_if_mode_l4_would_hide_the_clients(kind: str, text: str) -> None:
    files = [imported(kind, text), imported("keepalived", VRRP, file="vrrp")]
    left, taken = (plan(files, TWO_CARDS, ["10.9.0.50"], hides_clients=hides) for hides in (False, True))
    assert (left.services, left.floating) == ((), ())
    assert "--hide-clients" in lost(left)[1]
    assert ([service.mode for service in taken.services], len(taken.floating), lost(taken)) == (["l4"], 1, {})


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
