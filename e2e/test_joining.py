"""Builds a cluster on empty machines with `gale-ctl cluster init` and `join`, and takes its first machine away again.

e2e/containers/test_getting_started.py does the same under systemd.
"""

from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from e2e.old_certificates import issued_300_days_ago
from gale.net.certificate_files import read_certificates
from gale.net.certificates import Pair
from gale_lab.cluster import Lab
from tests.support import clients
from tests.support.clients import assert_intact, assert_no_failures, wait_for_answers
from tests.support.connections import is_answered
from tests.support.labs import BARE
from tests.support.machines import Machine, await_voters, create_token
from tests.support.waiting import STARTS_WITHIN_S, until, until_found

# The lab's own gale-lb on lb-0 is not used. The other four machines are empty, and lb-4 becomes a node.
OPTIONS = BARE
pytestmark = [pytest.mark.release("it sets up a cluster from empty machines"), pytest.mark.timeout(900)]


def age(certificate: Path, authority: Machine) -> bytes:
    """Replace a certificate by one that was issued 300 days ago, and return that."""
    ca = authority.tls("lb/ca.crt").read_bytes(), authority.tls("lb/ca.key").read_bytes()
    old = issued_300_days_ago(Pair(*ca), certificate)
    certificate.with_name("old").write_bytes(old)
    certificate.with_name("old").replace(certificate)
    return old


def test_a_cluster_grows_under_traffic_and_outlives_its_first_machine(lab: Lab, machines: list[Machine]) -> None:
    first, second, third, node = machines
    address = first.floating
    servers = [str(server.private) for server in lab.topology.node_instances]

    web = address, 80

    assert "is in use by the machine" in first.ctl(f"cluster init --address {servers[0]}", code=1)
    first.start(first.ctl(f"cluster init --address {address}"))
    assert "exists already" in first.ctl(f"cluster init --address {address}", code=1)
    token = create_token(first)
    printed = first.ctl(f"service set web --port 80 --node {servers[0]} --node {servers[1]} --timeout 120")
    assert "not applied yet" not in printed
    assert "service web is ready" in printed
    until(lambda: None if is_answered(lab, web) else first.log.read_text(), STARTS_WITHIN_S)
    assert "the services have changed: new programs" not in first.log.read_text(), "the first service needs no swap"
    printed = first.ctl(f"service set closed --port 81 --node {servers[0]}")
    assert "service closed does not serve clients yet" in printed
    first.ctl("service remove closed")
    assert "/etc/gale/lb.toml" in first.ctl("cluster reset --dry-run --yes")
    assert (first.root / "etc/gale/lb.toml").exists()

    with lab.traffic([f"{address}:80"], rate=50, keep=True) as traffic, ThreadPoolExecutor() as pool:
        wait_for_answers(traffic, 20)
        join = f"cluster join {first.ip} --token"
        node_token = create_token(first, "--role node")
        assert "admits only nodes" in second.ctl(f"{join} {node_token}", code=1)
        assert not second.tls("lb/ca.key").exists()
        # The floating address cannot work on an interface that leads elsewhere.
        cable = "ip link add other up type veth peer end && ip link set end up && ip address add 192.0.2.7 dev other"
        second.run(["sh", "-c", cable]).check_returncode()
        assert f"{address} does not answer on other" in second.ctl(f"{join} {token} --interface other", code=1)
        second.run(["ip", "link", "del", "other"]).check_returncode()
        assert not second.config.parent.exists()
        assert second.ip not in str(first.json("status")["load_balancers"])
        # The first join is not followed by a start, as if it had been interrupted. That must not cost the quorum.
        second.ctl(f"{join} {token}")
        key = second.tls("lb/machine.key").read_bytes()
        await_voters(first, first)
        assert "has admitted a load balancer already" in third.ctl(f"{join} {token}", code=1)
        tokens = {second.ip: token, third.ip: create_token(first)}
        for machine, printed in zip(
            (second, third), pool.map(lambda new: new.ctl(f"{join} {tokens[new.ip]}"), (second, third)), strict=True
        ):
            machine.start(printed)
        assert second.tls("lb/machine.key").read_bytes() == key
        await_voters(third, first, second, third)
        wait_for_answers(traffic, 20)
        until_found(lambda: all(is_answered(lab, web, lb) for lb in ("lb-1", "lb-2")), "local clients", within_s=10)

        second.ctl(f"cluster remove {first.ip} --timeout 60")
        await_voters(second, second, third)
        first.kill()
        wait_for_answers(traffic, 20)
    assert_no_failures(traffic)
    assert is_answered(lab, web)
    assert "its key is revoked" in first.ctl(f"cluster join {second.ip} --token {token}", code=1)

    # Tokens, joining and renewing all work without the machine that has made the authority.
    node.start(node.ctl(f"node join {third.ip} --token {node_token} --name web-9"))
    certificates = node.tls("node/machine.crt"), second.tls("lb/machine.crt")
    old = {certificate: age(certificate, third) for certificate in certificates}
    until(lambda: next((str(path) for path, pem in old.items() if path.read_bytes() == pem), None), STARTS_WITHIN_S)
    for certificate in certificates:
        assert read_certificates(certificate)[0].not_valid_after_utc > datetime.now(UTC) + timedelta(days=360)

    def not_routing() -> str | None:
        phases = {entry["id"]: entry["phase"] for entry in third.json("node list") or ()}
        return None if phases.get("web-9") == "routing" else f"{phases} {node.log.read_text()}"

    until(not_routing, STARTS_WITHIN_S, pause_s=0.3)
    assert not node.tls("node/ca.key").exists()

    second.ctl(f"cluster token revoke {node_token}")
    assert [listed["id"] for listed in second.json("cluster token list") if listed["role"] == "node"] == []
    assert "was revoked" in node.ctl(f"node join {third.ip} --token {node_token}", code=1)

    # The key that the removed machine knows is replaced, and no handshake or connection notices.
    second.ctl("service change web syn_cookies=always --timeout 120")
    with lab.traffic([f"{address}:80"], rate=20) as traffic, clients.flows(lab, f"{address}:80", 5) as kept:
        until(lambda: None if "signing key changed" in third.log.read_text() else "a new key", within_s=150, pause_s=1)
        assert_intact(kept)
    assert_no_failures(traffic)
    assert "signing key" in second.ctl("events").lower()

    secrets = [token.split(".")[1].encode(), third.tls("lb/ca.key").read_bytes().splitlines()[1]]
    stored = [path for machine in machines for path in (machine.log, *machine.root.glob("var/lib/gale/*"))]
    assert not [path for path in stored if path.is_file() and any(secret in path.read_bytes() for secret in secrets)]
