"""Tests what gale-ctl support-bundle collects, and that it leaves out private keys."""

import json
import os
import stat
import tarfile
from datetime import UTC, datetime
from pathlib import Path

import pytest

from gale.cli.subcommands.support_bundle import COMMANDS, without_keys
from gale.net.certificates import make_ca
from gale.rpc.client import Server
from tests.rpc.box import ADDRESS, with_node
from tests.rpc.ctl import ctl
from tests.support.ports import free_addresses

ASKED = {"status.json", "counters.json", "configuration.json", "services.json", "events.json"}
FOUND = {"versions.json", "README.txt", "interfaces.txt", "journal.txt"}


@pytest.fixture
def key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """Return a private key that the fake journalctl prints in full, and the fake systemctl without its last line."""
    pem = make_ca(datetime.now(UTC)).key.decode()
    log = tmp_path / "log"
    log.write_text("".join(f"2026-11-23 lb-0 gale-lb[7]: {line}\n" for line in ["before", *pem.splitlines(), "after"]))
    cut = tmp_path / "cut"
    cut.write_text("".join(f"{line}\n" for line in ["before", *pem.splitlines()[:-1]]))
    programs = tmp_path / "programs"
    programs.mkdir()
    for name, file in (("journalctl", log), ("systemctl", cut)):
        program = programs / name
        program.write_text(f"#!/bin/sh\ncat {file}\n")
        program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{programs}:{os.environ['PATH']}")
    return pem


def texts(file: Path) -> dict[str, str]:
    """Return the text of each file in a bundle, by its name without the top directory."""
    with tarfile.open(file) as bundle:
        return {
            member.name.partition("/")[2]: stream.read().decode()
            for member in bundle.getmembers()
            if (stream := bundle.extractfile(member))
        }


@pytest.mark.thorough("it waits for seconds")
async def test_a_bundle_has_what_a_report_needs_and_no_key(tmp_path: Path, key: str) -> None:
    file = tmp_path / "bundle.tar.gz"
    async with with_node() as box:
        output = await ctl(box, "support-bundle", "--file", str(file))
        assert "read it before you send it" in output
        assert "File exists" in await ctl(box, "support-bundle", "--file", str(file), code=1)
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    files = texts(file)
    assert files.keys() >= ASKED | FOUND
    assert json.loads(files["status.json"])["leader"] == ADDRESS
    assert json.loads(files["counters.json"])[0]["seconds"] > 0
    assert {"gale", "kernel", "python"} <= json.loads(files["versions.json"]).keys()
    assert "node web" in files["events.json"]
    assert "lo:" in files["interfaces.txt"]
    assert "gale-lb[7]: before" in files["journal.txt"]
    assert "gale-lb[7]: after" in files["journal.txt"]
    lines = [line for line in key.splitlines() if not line.startswith("---")]
    assert lines
    for name, text in files.items():
        assert not [line for line in lines if line in text], name
    for name in COMMANDS.keys() - files.keys():
        assert f"{name}: missing: " in files["README.txt"]


async def test_a_bundle_is_written_even_if_no_load_balancer_answers(tmp_path: Path) -> None:
    file, nowhere = tmp_path / "bundle.tar.gz", Server(free_addresses(1)[0])
    output = await ctl(nowhere, "support-bundle", "--file", str(file), "-o", "yaml")
    assert "no connection" in output
    files = texts(file)
    assert not files.keys() & ASKED
    assert "status.json: missing: " in files["README.txt"]


@pytest.mark.parametrize("kind", ["", "EC ", "RSA ", "ENCRYPTED ", "OPENSSH "])
def test_keys_of_every_kind_are_left_out_and_certificates_are_not(kind: str) -> None:
    begin, end = f"-----BEGIN {kind}PRIVATE KEY-----", f"-----END {kind}PRIVATE KEY-----"
    text = f"a\n{begin}\nc2VjcmV0\n{end}\nb\n-----BEGIN CERTIFICATE-----\nb3Blbg==\n"
    assert without_keys(text) == "a\n[a private key was here: left out]\nb\n-----BEGIN CERTIFICATE-----\nb3Blbg==\n"


def test_a_key_whose_beginning_is_cut_off_is_left_out() -> None:
    text = "lb-0: c2VjcmV0\nlb-0: -----END PRIVATE KEY-----\nlb-0: b\n"
    assert without_keys(text) == "[a private key was here: left out]\nlb-0: b\n"
