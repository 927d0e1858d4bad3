"""Plants a marker in every place that can hold a secret, and searches every output of a running cluster for it."""

import base64
import json
import sys
import tarfile
from collections.abc import Iterator
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import pytest

from gale.net.certificates import Pair, issue, write
from gale.net.identities import Identity, Role
from gale_lab.cluster import Lab
from tests.support.commands import gale
from tests.support.connections import answering
from tests.support.ctl import Ctl
from tests.support.labs import LISTED
from tests.support.listed_nodes import edit, start_agents
from tests.support.waiting import until, until_shown
from tests.unit import replay

pytestmark = [pytest.mark.release, pytest.mark.discards]

OPTIONS = LISTED
MARKER = "Sesame"
BANNED = "198.18.77.1"
WITH_SECRETS = {"ExportConfig", "GetBackup"}
"""These give operators the whole configuration, so that they can load it again."""


def services(node: str, version: int) -> str:
    """Return tables for lb.toml whose checks all fail, so that their reasons are shown too."""
    secret = f"{MARKER}{version}"
    command = f'["sh", "-c", "echo {secret}-output; echo {secret}-error >&2; exit 1", "a,{secret}-argument,b"]'
    return f"""
[[service]]
name = "url"
port = 8101
nodes = ["{node}:8098", "listed"]
check = {{ http = "http://watch:{secret}-login@{{address}}:8098/?token={secret}-query" }}

[[service]]
name = "echo"
port = 8102
nodes = ["{node}:8099"]
check = {{ http = "/health?token={secret}-echoed", headers = {{ Authorization = "Bearer {secret}-header" }} }}

[[service]]
name = "steps"
port = 8106
nodes = ["{node}:8099"]
check = {{ steps = [{{ send = "AUTH {secret}-sent", expect = "+OK" }}], timeout = "30s" }}

[[service]]
name = "members"
port = 8103
nodes = [
    {{ node = "{node}", port = 8097, check = {{ command = {command} }} }},
    {{ node = "{node}", port = 8096, check = {{ command = ["no-such-program --password={secret}-line"] }} }},
]

[[service]]
name = "command"
port = 8104
nodes = ["{node}:8095"]
check = {{ command = {command} }}

[[node]]
name = "listed"
address = "10.77.2.250"
services = ["url"]
check = {{ command = {command} }}
"""


def rewrite(lab: Lab, name: str, text: str) -> None:
    edit(lab, lambda _: text, name)


def await_in(lab: Lab, name: str, *texts: str) -> None:
    until(lambda: next((f"{text!r} in the log" for text in texts if text not in lab.log(name)), None), within_s=30)


def plant(lab: Lab, folder: Path) -> Iterator[tuple[str, str]]:
    """Put secrets into the cluster and change them, with mistakes too. Yields the outputs of the commands."""
    file, node = lab.store.config("lb-0"), str(lab.topology.instance("node-0").private)
    ctl = Ctl.of(lab, process=True)  # Whatever the process prints is searched, including its log.
    plain = file.read_text()
    rewrite(lab, "lb-0", plain + services(node, 1))
    await_in(lab, "lb-0", "service=members")
    file.write_text(plain + services(node, 2))
    yield "config diff", ctl("config diff", str(file), code=None)
    checked = gale(lab, "lb-0", "lb", "--config", str(file), "--check")
    yield "--check", checked.stdout + checked.stderr
    rewrite(lab, "lb-0", plain + services(node, 2))
    await_in(lab, "lb-0", "to=changed")
    rewrite(
        lab, "lb-0", plain + services(node, 2) + f'[[node]]\naddress = "10.0.0.9"\ncheck = "pg -W {MARKER}-wrong"\n'
    )
    await_in(lab, "lb-0", "configuration not reloaded")
    # This edit conflicts with the first load balancer's, and the refusal shows both values.
    rewrite(lab, "lb-1", lab.store.config("lb-1").read_text() + services(node, 3))

    for version, check in enumerate((f'"/?key={MARKER}-api1"', f'"/?key={MARKER}-api2"', f'"?key={MARKER}-api3"')):
        (folder / "api.toml").write_text(f'[[service]]\nname = "api"\nport = 8105\ncheck = {{ http = {check} }}\n')
        yield f"apply {version}", ctl("apply", str(folder / "api.toml"), "--owner", "team", code=None)
    for keys in (("check.protocol=redis", f"check.password={MARKER}-first"), (f"check.password={MARKER}-second",)):
        yield f"change {len(keys)}", ctl("service change default", *keys, code=None)
    yield "unset", ctl("service change default --unset check", code=None)
    yield "undo", ctl("config undo", code=None)
    yield "ban", ctl("client ban", BANNED, code=None)

    of_node = lab.store.config("node-0").read_text()
    weight = f'[node]\nweight_command = ["sh", "-c", "echo usage: {MARKER}-weight"]\n'
    health = f'[health]\nhttp = "http://watch:{MARKER}-node@127.0.0.1:8099/?token={MARKER}-node"\n'
    rewrite(lab, "node-0", of_node.replace("[node]\n", weight) + health)
    await_in(lab, "node-0", "no weight from the command", "not an HTTP answer")


def other_secrets(lab: Lab, folder: Path) -> list[str]:
    """Return the private keys, the flow secret and the logins, in the forms in which an output could have them."""
    keys = [key.read_text().splitlines()[1] for key in lab.store.tls.glob("*.key")]
    with tarfile.open(folder / "state.tar", "w") as archive:
        archive.add(lab.store.state("lb-1"), "lb-1")
    *_, state = replay.replayed(folder / "state.tar", folder / "state")
    assert state.secret
    forms = (
        state.secret.decode("latin-1"),
        state.secret.hex(),
        base64.b64encode(state.secret).decode(),
        repr(state.secret),
    )
    return [*keys, *forms, base64.b64encode(f"watch:{MARKER}".encode()).decode()]


def test_no_output_has_a_secret(lab: Lab, tmp_path: Path) -> None:
    start_agents(lab)
    tls, ctl = lab.store.tls, Ctl.of(lab, process=True)
    authority = Pair((tls / "ca.crt").read_bytes(), (tls / "ca.key").read_bytes())
    write(tls, "reader", issue(authority, Identity(Role.READER, "reader"), datetime.now(UTC)))
    with answering(lab, "node-0", 8099, lambda connection: connection.sendall(connection.recv(4_096))):
        outputs = {("operator", name): text for name, text in plant(lab, tmp_path)}
        until_shown(partial(ctl, "service show echo -o json", code=None), "not an HTTP answer", 30)
        ctl("support-bundle --file", str(tmp_path / "bundle.tar.gz"), code=None)
        addresses = (str(lab.topology.instance(name).private) for name in ("lb-0", "node-0"))
        names = ("url", "echo", "members", "command", "api", "listed", "node-0", "team", "lb.toml")
        result = lab.run(
            "lb-0", [sys.executable, "-m", "tests.support.every_output", str(tls), *addresses, *names], 300
        )
    assert result.returncode == 0, result.stderr
    outputs |= {
        (role, name): text for role, by_name in json.loads(result.stdout).items() for name, text in by_name.items()
    }
    with tarfile.open(tmp_path / "bundle.tar.gz") as bundle:
        outputs |= {("bundle", member.name): bundle.extractfile(member).read().decode() for member in bundle}  # type: ignore[union-attr]
    outputs |= {("log", name): lab.log(name) for name in ("lb-0", "lb-1", "lb-2", "node-0")}

    # The search would find a secret, and the outputs that once had some are among those that it reads.
    assert f"{MARKER}2-argument" in outputs["operator", "ExportConfig"]
    for name in ("GetConfiguration", "GetEvents", "GetServices", "/page.json"):
        assert "command sh ***" in outputs["reader", name], name
    assert "http /?***" in outputs["reader", "GetConfigHistory"]

    secrets = [MARKER, *other_secrets(lab, tmp_path)]
    leaks = {
        (role, name): text[max(0, text.index(secret) - 80) : text.index(secret) + 40]
        for (role, name), text in outputs.items()
        for secret in secrets
        if secret in text and not (role in ("operator", "lb") and name in WITH_SECRETS)
    }
    assert leaks == {}

    assert BANNED in outputs["reader", "GetEvents"]
    assert BANNED in outputs["reader", "/page.json"]
    assert [key for key, text in outputs.items() if key[0].startswith(("node", "anybody")) and BANNED in text] == []
