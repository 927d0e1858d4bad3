"""Tests tokens, the join port and the renewal of certificates, with real TLS on loopback."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest
from cryptography import x509

from gale.config.node import NodeTls
from gale.core.admin.join_tokens import TOKENS_MAX
from gale.core.state.commands import AddJoinToken, RemoveNode, RevokeJoinToken
from gale.core.state.outcome import Rejected
from gale.errors import HostError, RefusedError, RemoteError
from gale.lb.cluster import joining
from gale.lb.cluster.authority import Authority
from gale.net.certificate_files import read_certificates
from gale.net.certificates import Pair, fingerprint, issue, make_ca, make_key, public_key_of, recertify, write
from gale.net.identities import Identity, Role
from gale.net.joining import AuthorityRequest, JoinRequest, RenewalRequest, Token, ask, pinned_context
from gale.net.tls import Credentials
from gale.node.renewal import renew_if_due
from tests.rpc.box import load_balancer
from tests.rpc.ctl import ctl
from tests.rpc.joining import HOUR_MS, LB, WEB, Cluster, ago, tls_files
from tests.rpc.joining import joinable_cluster as joinable_cluster
from tests.support.timeouts import WAIT_S

pytestmark = pytest.mark.thorough("many servers")


async def test_a_node_gets_a_certificate_for_its_own_key_and_no_secret(cluster: Cluster, tmp_path: Path) -> None:
    token, key = await cluster.token(), make_key()
    reply = await cluster.join(Token.parse(token.text), key=public_key_of(key))
    files = write(tmp_path, "web", Pair(reply.certificate.encode(), key))
    assert Credentials(tmp_path / "ca.crt", *files).who == WEB
    assert (reply.authority_key, reply.shared) == ("", {})
    state = cluster.box.operator.state
    assert state.transitions[-1].cause == "node web-1 at 127.0.0.1 gets a certificate"
    assert token.secret not in repr(state)


async def test_only_a_load_balancers_token_reveals_the_networks_and_that_changes_nothing(cluster: Cluster) -> None:
    token, for_nodes, address = await cluster.token("lb"), await cluster.token(), cluster.port.point().address
    context, before = await pinned_context(address, token), cluster.box.operator.state
    assert (await ask(address, context, AuthorityRequest())).held is None
    for wrong in (for_nodes, replace(token, secret="")):
        with pytest.raises(RefusedError):
            await ask(address, context, AuthorityRequest(wrong.id, wrong.secret))
    reply = await ask(address, context, AuthorityRequest(token.id, token.secret))
    assert reply.held is not None
    assert not reply.authority_key
    after = cluster.box.operator.state
    assert (after.roster, after.transitions) == (before.roster, before.transitions)


async def test_each_refusal_says_why(cluster: Cluster) -> None:
    revoked = await cluster.token()
    token, for_lbs, expired = await cluster.token(), await cluster.token("lb"), await cluster.token(for_ms=1)
    await cluster.box.operator.commit_command(RevokeJoinToken(0, revoked.id))
    await asyncio.sleep(0.002)
    attempts = {
        "the token is wrong": lambda: cluster.join(replace(token, secret="0" * 32)),
        "was revoked": lambda: cluster.join(revoked),
        "the token has expired": lambda: cluster.join(expired),
        "admits only nodes: .* create on": lambda: cluster.join(token, "lb", "127.0.0.1"),
        "admits only nodes": lambda: cluster.join(token, "operator", "anna"),
        "admits only load balancers": lambda: cluster.join(for_lbs),
        "connects from 127.0.0.1": lambda: cluster.join(for_lbs, "lb", "192.0.2.7"),
        "a name has 1 to 64": lambda: cluster.join(token, name="web 1"),
        "not an EC P-256 key": lambda: cluster.join(token, key=b"no key"),
    }
    for reason, attempt in attempts.items():
        with pytest.raises(RefusedError, match=reason):
            await attempt()
    assert cluster.refusals.count == len(attempts)
    assert not [event for event in cluster.box.operator.state.transitions if event.after == "used"]


async def test_the_secret_is_not_sent_to_another_authority(cluster: Cluster) -> None:
    other = fingerprint(x509.load_pem_x509_certificate(make_ca(ago(0)).certificate))
    with pytest.raises(RemoteError, match="the token was not sent"):
        await cluster.join(replace(await cluster.token(), authority=other))


async def test_a_refused_address_has_to_wait(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    token, address = await cluster.token(), cluster.port.point().address
    context = await pinned_context(address, token)
    monkeypatch.setattr(joining, "REFUSED_AFTER_S", 10 * WAIT_S)
    guess = JoinRequest("node", "web-1", token.id, "0" * 32, "")
    guesses = [asyncio.create_task(ask(address, context, guess)) for _ in range(joining.BOUNDS.per_source + 1)]
    done, waiting = await asyncio.wait(guesses, return_when=asyncio.FIRST_COMPLETED)
    for task in waiting:
        task.cancel()
    assert all("only a few attempts at once" in str(task.exception()) for task in done)


async def test_the_number_of_tokens_is_limited(cluster: Cluster) -> None:
    for _ in range(TOKENS_MAX):
        await cluster.token()
    outcome = await cluster.box.operator.commit_command(AddJoinToken(0, "0" * 8, "lb", bytes(32), HOUR_MS))
    assert isinstance(outcome, Rejected)
    assert "which is the limit" in outcome.reason


async def test_tokens_need_an_authority() -> None:
    async with load_balancer() as box:
        assert "has no tls.ca_key" in await ctl(box, "cluster", "token", "create", code=1)


async def test_a_node_renews_at_the_first_load_balancer_that_answers(cluster: Cluster, tmp_path: Path) -> None:
    cert, key = write(tmp_path, "web", issue(cluster.ca, WEB, ago(250)))
    port = int(cluster.port.point().address.rpartition(":")[2])
    tls = NodeTls(tmp_path / "ca.crt", cert, key, renew=True, join_port=port)
    own, before = Credentials(tls.ca, cert, key, reload_interval_s=0), cert.read_bytes()
    await renew_if_due(tls, own, ["127.0.0.1:7070"], ago(10))
    assert cert.read_bytes() == before
    with pytest.raises(RemoteError, match=r"it expires on .* no load balancer renews it: 127\.0\.0\.2"):
        await renew_if_due(tls, own, ["127.0.0.2:7070"], ago(0))
    await renew_if_due(tls, own, ["127.0.0.2:7070", "127.0.0.1:7070"], ago(0))
    assert own.valid_until > ago(-360)


async def test_a_removed_node_neither_renews_nor_joins_with_its_key(cluster: Cluster, tmp_path: Path) -> None:
    key, token = make_key(), await cluster.token()
    reply = await cluster.join(token, key=public_key_of(key))
    own = Credentials(tmp_path / "ca.crt", *write(tmp_path, "web", Pair(reply.certificate.encode(), key)))
    cluster.box.controller.admissions().guard(cluster.port._credentials, True, ())
    assert (await ask(cluster.port.point().address, own.client_context(), RenewalRequest())).certificate
    await cluster.box.operator.commit_command(RemoveNode(0, WEB.name))
    with pytest.raises(RefusedError, match="certificate is revoked"):
        await ask(cluster.port.point().address, own.client_context(), RenewalRequest())
    with pytest.raises(RefusedError, match="gale-ctl node admit web-1"):
        await cluster.join(token, key=public_key_of(key))


async def test_only_nodes_renew_at_the_join_port(cluster: Cluster, tmp_path: Path) -> None:
    address = cluster.port.point().address
    files = write(tmp_path, "anna", issue(cluster.ca, Identity(Role.OPERATOR, "anna"), ago(0)))
    operator = Credentials(tmp_path / "ca.crt", *files).client_context()
    for context in (operator, await pinned_context(address, await cluster.token())):
        with pytest.raises(RefusedError, match="only a node can renew"):
            await ask(address, context, RenewalRequest())


def test_a_load_balancer_renews_its_expired_certificate_and_an_old_authority(tmp_path: Path) -> None:
    ca = make_ca(ago(3_000))
    tls = tls_files(tmp_path, ca, ago(400))
    node = write(tmp_path, "web", issue(ca, WEB, ago(1)))
    pinned = fingerprint(read_certificates(tls.ca)[0])
    Authority(tls, tmp_path / "ca.key").renew_if_due(ago(0))
    (authority,) = read_certificates(tls.ca)
    assert (authority.not_valid_after_utc > ago(-3_600), fingerprint(authority)) == (True, pinned)
    assert Credentials(tls.ca, tls.cert, tls.key).valid_until > ago(-360)
    assert Credentials(tls.ca, *node).who == WEB, "earlier certificates stay valid"
    (old_authority, _) = write(tmp_path, "old", ca)
    assert Credentials(old_authority, tls.cert, tls.key).who == LB, "machines with the old authority accept new ones"


@pytest.mark.parametrize("errors_days", [[400], [7 * 365], [400, 11 * 365], [-400], [-20_000, 400, -400]])
def test_renewals_by_a_wrong_clock_leave_usable_files(tmp_path: Path, errors_days: list[int]) -> None:
    ca = make_ca(ago(1))
    tls, node = tls_files(tmp_path, ca, ago(1)), write(tmp_path, "web", issue(ca, WEB, ago(1)))
    for days in errors_days:
        Authority(tls, tmp_path / "ca.key").renew_if_due(ago(-days))
        assert read_certificates(tls.cert)[0].not_valid_after_utc > ago(-days)
        assert Credentials(tls.ca, tls.cert, tls.key).valid_until > ago(-360)
        assert Credentials(tls.ca, *node).who == WEB


@pytest.mark.parametrize("error_days", [1, 400, 7 * 365, -400, -20_000])
def test_a_cluster_that_was_made_by_a_wrong_clock_starts_with_the_right_one(tmp_path: Path, error_days: int) -> None:
    tls = tls_files(tmp_path, make_ca(ago(-error_days)), ago(-error_days))
    Authority(tls, tmp_path / "ca.key").renew_if_due(ago(0))
    assert Credentials(tls.ca, tls.cert, tls.key).valid_until > ago(-360)


@pytest.mark.parametrize(("issued", "now"), [(-400, 0), (0, 400)])
def test_a_certificate_that_has_not_begun_is_replaced_by_one_that_lasts_as_long(
    tmp_path: Path, issued: int, now: int
) -> None:
    ca = make_ca(ago(0))
    tls = tls_files(tmp_path, ca, ago(0))
    tls.cert.write_bytes(recertify(ca, read_certificates(tls.cert)[0], ago(issued), begin=ago(issued)))
    Authority(tls, tmp_path / "ca.key").renew_if_due(ago(now))
    assert Credentials(tls.ca, tls.cert, tls.key).valid_until > ago(issued - 364)


async def test_a_node_keeps_its_certificate_if_the_new_one_is_no_better(cluster: Cluster, tmp_path: Path) -> None:
    cert, key = write(tmp_path, "web", issue(cluster.ca, WEB, ago(0)))
    address = cluster.port.point().address
    tls = NodeTls(tmp_path / "ca.crt", cert, key, renew=True, join_port=int(address.rpartition(":")[2]))
    own, before = Credentials(tls.ca, cert, key), cert.read_bytes()
    with pytest.raises(RemoteError, match="compare the clocks"):
        await renew_if_due(tls, own, ["127.0.0.1:7070"], ago(-300))
    assert cert.read_bytes() == before


async def test_an_agent_of_version_0_5_gets_a_certificate_that_it_finds_fresh(cluster: Cluster, tmp_path: Path) -> None:
    own = Credentials(tmp_path / "ca.crt", *write(tmp_path, "web", issue(cluster.ca, WEB, ago(0))))
    reply = await ask(cluster.port.point().address, own.client_context(), RenewalRequest())
    assert ago(1) < x509.load_pem_x509_certificate(reply.certificate.encode()).not_valid_before_utc < ago(0)


def test_a_wrong_key_of_the_authority_is_reported_before_it_is_needed(tmp_path: Path) -> None:
    tls = tls_files(tmp_path, make_ca(ago(0)), ago(0))
    with pytest.raises(HostError, match="is not the key of the first certificate"):
        Authority(tls, tls.key).renew_if_due(ago(0))
