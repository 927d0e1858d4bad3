"""Tests a cluster with TLS: which clients each port accepts, and a change of the authority while it runs."""

import shutil
import ssl
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import pytest

from gale.net.certificates import Pair, issue, make_ca, write
from gale.net.identities import Identity, Role
from gale_lab import certificates
from gale_lab.cluster import Lab
from tests.support.clients import assert_no_failures, wait_for_answers
from tests.support.connections import connect
from tests.support.ctl import Ctl
from tests.support.labs import LISTED
from tests.support.listed_nodes import start_agents
from tests.support.waiting import STARTS_WITHIN_S, until, until_shown

pytestmark = pytest.mark.thorough("it needs a lab with TLS")


OPTIONS = LISTED
PORTS = {"checks": 7070, "API": 5555, "Raft": 9090}


def handshake(lab: Lab, port: int, stem: str, version: str = "TLSv1_3", directory: Path | None = None) -> str:
    """Connect from lb-1, whose address Raft accepts, to a port of lb-0. Return the TLS version or the error."""
    directory = directory or lab.store.tls
    host = str(lab.topology.instance("lb-0").private)
    context = ssl.create_default_context(cafile=lab.store.tls / "ca.crt")
    context.maximum_version = ssl.TLSVersion[version]
    context.set_alpn_protocols(["h2"])
    if stem:
        context.load_cert_chain(directory / f"{stem}.crt", directory / f"{stem}.key")
    try:
        with connect(lab, "lb-1", (host, port)) as plain, context.wrap_socket(plain, server_hostname=host) as secure:
            # The server sends its first byte only after it has accepted the certificate.
            return str(secure.version()) if secure.recv(1) else "closed"
    except OSError as error:
        return f"{type(error).__name__}: {error}"


@pytest.mark.leaves_healthy
@pytest.mark.parametrize("port", PORTS)
def test_each_port_accepts_only_tls_1_3_with_a_certificate_of_the_authority(
    lab: Lab, port: str, tmp_path: Path
) -> None:
    now = datetime.now(UTC)
    holder = Identity(Role.LOAD_BALANCER, "10.77.2.11")
    write(tmp_path, "stranger", issue(make_ca(now), holder, now))
    authority = Pair(*((lab.store.tls / name).read_bytes() for name in ("ca.crt", "ca.key")))
    write(tmp_path, "expired", issue(authority, holder, now - timedelta(days=60), days=30))
    number = PORTS[port]
    assert handshake(lab, number, "lb-1") == "TLSv1.3"
    refused = {
        "TLS 1.2": handshake(lab, number, "lb-1", version="TLSv1_2"),
        "no certificate": handshake(lab, number, ""),
        "another authority": handshake(lab, number, "stranger", directory=tmp_path),
        "an expired certificate": handshake(lab, number, "expired", directory=tmp_path),
    }
    if port == "Raft":
        refused["a node"] = handshake(lab, number, "node-0")
        refused["an operator"] = handshake(lab, number, "operator")

    assert {what: how for what, how in refused.items() if how.startswith("TLSv")} == {}
    log = "raft connection refused" if port == "Raft" else "connection refused"
    until(lambda: None if log in lab.log("lb-0") else "a line in the log", within_s=8)


@pytest.mark.release
@pytest.mark.discards
def test_replacing_the_authority_fails_no_request_and_no_check(lab: Lab, tmp_path: Path) -> None:
    """This is the remedy for a stolen key. It also covers the renewal of certificates under the same authority."""
    start_agents(lab)
    tls = lab.store.tls
    certificates.issue_all(tmp_path, lab.topology)
    old, new = (tls / "ca.crt").read_bytes(), (tmp_path / "ca.crt").read_bytes()
    failures_before = [lab.log(lb.name).count("to=failed") for lb in lab.topology.lbs]
    with lab.traffic(rate=200) as traffic:
        wait_for_answers(traffic, 100)
        (tls / "ca.crt").write_bytes(old + new)
        for pair in sorted(tmp_path.glob("*.key")):
            if pair.stem != "ca":
                for file in (pair, pair.with_suffix(".crt")):
                    shutil.copy(file, tls / f"{file.name}.new")
                    (tls / f"{file.name}.new").rename(tls / file.name)
        (tls / "ca.crt").write_bytes(new)
        for lb in lab.topology.lbs:  # The files are polled once a second.
            until_shown(partial(Ctl.of(lab, lb.name, process=True), "cluster status", code=None), "3 healthy", 5)
        wait_for_answers(traffic, 300)
    assert_no_failures(traffic)
    assert [lab.log(lb.name).count("to=failed") for lb in lab.topology.lbs] == failures_before
    for name in ("lb-1", "node-0"):  # A restarted program must be accepted everywhere with its new certificate.
        lab.kill(name)
        lab.start(name)
    lab.wait_routing(STARTS_WITHIN_S)
    for lb in lab.topology.lbs:
        if lb.name != "lb-1":
            assert "certificate renewed" in lab.log(lb.name)
