"""Tests that a pair's status follows what clients get: it names members that fail them, and is silent otherwise."""

import logging
import sys
import time
from contextlib import ExitStack

import pytest

from e2e.outcomes import programs
from e2e.outcomes.programs import BOTH, CASES, HOLD_S
from tests.support import haproxy
from tests.support.commands import filtered, needs
from tests.support.connections import service_endpoint, serving, web_page
from tests.support.ctl import Ctl
from tests.support.labs import lenient_lab
from tests.support.listed_nodes import await_programs, edit, mismatch, status_page
from tests.support.waiting import STARTS_WITHIN_S, until

OPTIONS = lenient_lab(load_balancers=2, nodes=2, agentless=True, floating=True)
pytestmark = [pytest.mark.release, pytest.mark.discards, needs("rsyslogd", "haproxy", "nmap")]
log = logging.getLogger(__name__)

NAMED_WITHIN_S = 15
FAULTY = {name: case for name, case in CASES.items() if case.seen}
LOSSES = {  # The first rule loses an eighth of the connections, and the second all data after the handshake.
    "node-0": (
        f"tcp dport {CASES['lossy'].port} tcp sport > 1023 tcp sport & 14 == 0 drop",
        f"tcp dport {CASES['black-hole'].port} tcp flags & (psh | fin) != 0 drop",
    ),
}
LOSSES["node-1"] = LOSSES["node-0"][:1]


def states(lab, lb):
    """Return the services that have members in another state than healthy, as a load balancer's page has them."""
    rows = {service["name"]: dict(service["states"]) for service in status_page(lab, lb)["services"]}
    return {name: counts for name, counts in rows.items() if counts.keys() != {"healthy"}}


def start(lab, stack, folder):
    address, _ = service_endpoint(lab)
    (folder / "rsyslog.conf").write_text(
        f'module(load="imtcp" maxSessions="999")\ninput(type="imtcp" port="{CASES["syslog"].port}")\n'
        f"*.* {folder}/lines\n"
    )
    (folder / "haproxy.cfg").write_text(
        "defaults\ntimeout connect 1s\ntimeout client 9s\ntimeout server 9s\nlisten other\nbind :9000\n"
        + "".join(f"server {name} {address}:{CASES[name].port} check inter 200\n" for name in ("checked", "scanned"))
    )
    program = [sys.executable, programs.__file__]
    for node in BOTH:
        stack.enter_context(serving(lab, node, [*program, "servers", f"{folder}/fault", node], folder / node))
    rsyslog = ["rsyslogd", "-n", "-iNONE", "-f", f"{folder}/rsyslog.conf"]
    stack.enter_context(serving(lab, "node-0", rsyslog, folder / "rsyslog"))
    tables = "".join(
        f'[[service]]\nname = "{name}"\nport = {case.port}\nnodes = {list(case.members)}\n{case.keys}\n'
        for name, case in CASES.items()
    )
    edit(lab, lambda text: text + tables)
    until(lambda: mismatch(CASES.keys() - {row["name"] for row in status_page(lab)["services"]}, set()), 30, 0.2)
    await_programs(lab)
    until(lambda: mismatch(Ctl.of(lab).json("status", code=None)["problems"], []), STARTS_WITHIN_S, 0.5)
    ports = ",".join(str(case.port) for case in CASES.values())
    scans = f"while :; do for kind in S T; do nmap -n -Pn -s$kind -p {ports} {address}; sleep 1; done; done"
    for name, command in {
        "clients": [*program, "clients", f"{folder}/fault", address],
        "haproxy": haproxy.command(folder / "haproxy.cfg", "-n", "100"),
        "nmap": ["sh", "-c", scans],
    }.items():
        stack.enter_context(serving(lab, "client", command, folder / name))


def test_the_status_follows_what_clients_get(lab, tmp_path):
    with ExitStack() as stack:
        start(lab, stack, tmp_path)
        warnings = status_page(lab)["warnings"]

        def stay_silent(seconds):
            end_s = time.monotonic() + seconds
            while time.monotonic() < end_s:
                for lb in ("lb-0", "lb-1"):
                    page = status_page(lab, lb)
                    assert not page["problems"], page["problems"][0]["text"]
                    assert page["impact"] == "none"
                    assert not [text for text in page["warnings"] if text not in warnings and "flows of" in text]
                time.sleep(0.5)

        stay_silent(HOLD_S + 15)
        assert "a line" in (tmp_path / "lines").read_text()
        assert "open" in (tmp_path / "nmap").read_text()
        assert not (tmp_path / "clients").read_text()
        for _ in range(2):  # A fault must not teach gale that it is normal.
            with ExitStack() as faults:
                for node, rules in LOSSES.items():
                    faults.enter_context(filtered(lab, node, *rules))
                (tmp_path / "fault").touch()
                await_faults(lab)
                check_agreement(lab)
                (tmp_path / "fault").unlink()
            repaired_s = time.monotonic()
            until(lambda: mismatch(states(lab, "lb-0"), {}), 20, 0.2)
            log.warning("all reports ended after %.1f s", time.monotonic() - repaired_s)
            stay_silent(15)


def await_faults(lab):
    began_s, named = time.monotonic(), {}
    while time.monotonic() < began_s + NAMED_WITHIN_S:
        found = states(lab, "lb-0")
        assert found.keys() <= FAULTY.keys(), found
        assert named.keys() <= found.keys(), "a report has ended although its fault lasts"
        named = dict.fromkeys(found, round(time.monotonic() - began_s, 1)) | named
        time.sleep(0.3)
    log.warning("named after %s s", named)
    assert named.keys() == FAULTY.keys()


def check_agreement(lab):
    wanted = {
        name: {"healthy": len(case.members) - len(case.faulty), "failing": len(case.faulty)}
        for name, case in FAULTY.items()
    }
    for lb in ("lb-0", "lb-1"):
        ctl = Ctl.of(lab, lb)
        status = ctl.json("status", code=None)
        assert status["impact"] == "in_doubt"
        assert {row["name"]: row["states"] for row in status["services"] if "failing" in row["states"]} == wanted
        assert states(lab, lb) == wanted
        for name, case in FAULTY.items():
            shares = ctl.json("service show", name)["shares"]
            failing = {share["node"]: share["reason"] for share in shares if share["state"] == "failing"}
            assert failing.keys() == set(case.faulty)
            assert all(case.seen in reason for reason in failing.values()), failing
            assert all(share["slots"] for share in shares), "no server is taken out"
    log.warning("%s", ctl("status", code=None))
    metrics = "".join(web_page(lab, lb, "/metrics") for lb in ("lb-0", "lb-1"))
    assert 'gale_service_unanswered{cause="closed",service="untrusted"} 1' in metrics
