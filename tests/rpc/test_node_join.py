"""Tests that `gale-ctl node join` repairs a node, and that a node which needs it says so. TLS is real."""

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from gale.cli.setup import files, unit
from gale.cli.setup.files import NODE, node_toml
from gale.cli.subcommands import node_join
from gale.config import load_node
from gale.errors import HostError
from gale.net.certificate_files import why_unusable
from gale.net.certificates import extend_ca, issue, make_ca
from gale.net.identities import Role
from gale.net.tls import credentials
from gale.node.load_balancers import LoadBalancerList
from gale.node.status_line import has_joined, status_line
from tests.rpc.box import node
from tests.rpc.certificates import Folder, serving
from tests.rpc.ctl import run_ctl
from tests.rpc.joining import WEB, Cluster, ago
from tests.rpc.joining import joinable_cluster as joinable_cluster
from tests.support.ctl import Ctl, Finished
from tests.support.ports import free_addresses
from tests.support.timeouts import eventually

OWN_SETTINGS = '\n# The shop needs this.\n[health]\nhttp = "http://127.0.0.1:81/up"\n'
HEALTHY = "web-1: healthy at 1 of 1 load balancers"


@pytest.fixture
def systemd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Give the command a machine that has joined an earlier cluster, and record what it asks of systemd."""
    monkeypatch.setattr(files, "ETC", tmp_path / "etc")
    monkeypatch.setenv("STATE_DIRECTORY", str(tmp_path / "state"))
    former = make_ca(ago(400))
    expired = issue(former, WEB, ago(400))
    for path, content in ((NODE.ca, former.certificate), (NODE.cert, expired.certificate), (NODE.key, expired.key)):
        NODE.write(path, content)
    NODE.write(NODE.config, (node_toml("web-1", ["127.0.0.7:9090"], 7070, 5554) + OWN_SETTINGS).encode())
    fake = SimpleNamespace(commands=[], lines=[HEALTHY])
    monkeypatch.setattr(node_join, "require_root", lambda: None)
    monkeypatch.setattr(unit, "has_systemd", lambda: True)
    monkeypatch.setattr(unit, "install", lambda role: None)
    monkeypatch.setattr(unit, "_run", lambda *command: fake.commands.append(command[1]))
    monkeypatch.setattr(unit, "status_line", lambda role: fake.lines.pop(0))
    return fake


async def join(cluster: Cluster) -> Finished:
    return await run_ctl(None, "node join", cluster.port.point().address, "--token", (await cluster.token()).text)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
async def test_joining_again_repairs_the_node_and_keeps_its_settings(
    cluster: Cluster,
    systemd: SimpleNamespace,
    tmp_path: Path,
    encoding: str,
) -> None:
    NODE.config.write_text(NODE.config.read_text(), encoding, newline="\r\n")
    NODE.config.chmod(0o644)
    with pytest.raises(HostError, match=r"expired on .*: run gale-ctl node join .* here again"):
        credentials(load_node(NODE.config).tls, Role.NODE, ["web-1"])
    LoadBalancerList(("127.0.0.1:7070",), tmp_path / "state").learn("127.0.0.1:7070", "former", 9, ["127.0.0.8"])
    systemd.lines.insert(0, "no load balancer answers")

    done = await join(cluster)
    assert (done.returncode, systemd.lines, systemd.commands[-1]) == (0, [], "restart"), done
    config = load_node(NODE.config)
    assert LoadBalancerList(config.load_balancers, tmp_path / "state").addresses == ("127.0.0.1:7070",)
    assert f"127.0.0.1:{config.tls.join_port}" == cluster.port.point().address
    assert credentials(config.tls, Role.NODE, ["web-1"]).pem()[0] == cluster.ca.certificate
    assert set(OWN_SETTINGS.splitlines()) <= set(NODE.config.read_text().splitlines())
    assert NODE.config.stat().st_mode & 0o777 == 0o644


async def test_a_join_has_failed_until_the_cluster_accepts_the_node(
    cluster: Cluster,
    systemd: SimpleNamespace,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(node_join, "JOINED_WITHIN_S", 0)
    systemd.lines = ["no load balancer answers; is the port open?"]
    done = await join(cluster)
    assert (done.returncode, done.stderr.endswith("is the port open?\n")) == (1, True)


async def test_a_join_waits_for_the_end_of_an_election(cluster: Cluster, systemd: SimpleNamespace) -> None:
    token, consensus = await cluster.token(), cluster.box.consensus
    cluster.token = lambda: asyncio.sleep(0, token)
    consensus.quorum = False
    joining = asyncio.create_task(join(cluster))
    await eventually(lambda: cluster.refusals.count)
    consensus.quorum = True
    assert (await joining).returncode == 0


@pytest.mark.parametrize("line", ["node join {0} --token {0}", "node join 127.0.0.1 {0} --token {0}", "{0}"])
def test_an_error_does_not_repeat_a_token(line: str) -> None:
    secret = "5ec2e7ab" * 4
    done = Ctl().run(line.format(f"0123abcd.{secret}.{'f' * 32}"), code=2)
    assert secret not in done.stdout + done.stderr


@pytest.mark.parametrize(
    ("phase", "refusal", "joined"), [("joining", "", True), ("unknown", "", False), ("routing", "it is taken", False)]
)
def test_a_node_has_joined_once_it_is_known_and_not_refused(phase: str, refusal: str, joined: bool) -> None:
    line = status_line("web", [SimpleNamespace(phase=phase, refusal=refusal, reason="")])
    assert (has_joined("web", line), refusal in line) == (joined, True)


@pytest.mark.thorough("it waits for the agent's next attempts")
async def test_an_agent_of_a_former_authority_says_what_to_do(systemd: SimpleNamespace, tmp_path: Path) -> None:
    former, present = Folder(tmp_path / "former"), Folder(tmp_path / "present")
    tls, own = load_node(NODE.config).tls, former.issue(Role.NODE, "web")
    with capture_logs() as lines:
        async with node(free_addresses(1)[0], tls=tls, credentials=own) as session:
            await eventually(lambda: session.failure)  # The old cluster is gone, and the new one is not up yet.
            async with serving(present.load_balancer()) as address:
                session._server = replace(session._server, address=address)
                await eventually(lambda: "run gale-ctl node join" in status_line("web", [session]))
    assert any("not issued by our CA" in line.get("reason", "") for line in lines)


async def test_an_expired_certificate_replaces_no_file(cluster, systemd, monkeypatch) -> None:
    assert (await join(cluster)).returncode == 0
    before = {path: path.read_bytes() for path in (NODE.config, *NODE.directory.iterdir())}
    systemd.commands.clear()
    monkeypatch.setattr("gale.lb.cluster.joining.datetime", SimpleNamespace(now=lambda _: ago(400)))
    done = await join(cluster)
    assert (done.returncode, systemd.commands) == (1, [])
    assert "was not stored, because it expired on" in done.stderr
    assert {path: path.read_bytes() for path in before} == before


def test_a_received_certificate_must_fit_the_key_the_authority_and_the_clock() -> None:
    old = make_ca(ago(4000))
    ca = replace(old, certificate=extend_ca(old, ago(0)))
    own = issue(ca, WEB, ago(0))
    assert not why_unusable(old.certificate + ca.certificate, own.certificate, own.key, ago(0))
    for authority, certificate, key, reason in (
        (old.certificate, own.certificate, own.key, "its authority expired"),
        (make_ca(ago(0)).certificate, own.certificate, own.key, "not from the authority"),
        (ca.certificate, own.certificate, ca.key, "another key"),
        (ca.certificate, b"", own.key, "damaged"),
    ):
        assert reason in why_unusable(authority, certificate, key, ago(0))


async def test_only_a_new_authority_gives_the_node_a_new_key(cluster, systemd) -> None:
    keys = [NODE.key.read_bytes()]
    systemd.lines *= 2
    for _ in range(2):
        assert (await join(cluster)).returncode == 0
        keys.append(NODE.key.read_bytes())
    assert keys[0] != keys[1] == keys[2]
