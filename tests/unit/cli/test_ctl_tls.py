"""Tests gale-ctl tls, and the certificate options that all other commands have."""

import stat
from functools import partial
from pathlib import Path

import pytest

from gale.net.certificates import CA_DAYS
from gale.net.identities import Identity, Role
from gale.net.tls import Credentials
from tests.support.ctl import Ctl

gale_ctl = partial(Ctl().run, code=None)


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    Ctl().run("tls init --directory", tmp_path / "tls")
    return tmp_path / "tls"


def test_an_authority_is_made_once(directory: Path) -> None:
    key = directory / "ca.key"
    assert stat.S_IMODE(key.stat().st_mode) == 0o600
    before = key.read_bytes()
    again = gale_ctl("tls", "init", "--directory", directory)
    assert (again.returncode, key.read_bytes()) == (1, before)
    assert "ca.crt: exists already" in again.stderr


@pytest.mark.parametrize(
    ("role", "name"), [("lb", "192.168.1.2"), ("node", "web-1"), ("operator", "anna"), ("reader", "grafana")]
)
def test_an_issued_certificate_can_be_used_and_issued_again(directory: Path, role: str, name: str) -> None:
    gale_ctl("tls", "issue", role, name, "--directory", directory, code=0)
    own = Credentials(directory / "ca.crt", directory / f"{name}.crt", directory / f"{name}.key")
    assert own.who == Identity(Role(role), name)
    shown = gale_ctl("tls", "show", directory / f"{name}.crt")
    assert shown.stdout.startswith(f"{role} {name}, valid until {own.valid_until:%Y-%m-%d}")
    assert stat.S_IMODE((directory / f"{name}.key").stat().st_mode) == 0o600
    before = (directory / f"{name}.crt").read_bytes()
    gale_ctl("tls", "issue", role, name, "--directory", directory, code=0)
    assert (directory / f"{name}.crt").read_bytes() != before


def test_renew_within_keeps_a_usable_certificate_until_it_nears_expiry(directory: Path) -> None:
    lb = ("tls", "issue", "lb", "192.168.1.2", "--hostname", "lb-0.local", "--directory", directory)
    certificate, key = directory / "192.168.1.2.crt", directory / "192.168.1.2.key"

    def kept(*words: object) -> bool:
        before = certificate.read_bytes() if certificate.exists() else None
        issued = gale_ctl(*lb, "--renew-within", 60, *words, code=0)
        assert issued.stdout.strip().endswith(": kept") is (certificate.read_bytes() == before)
        return certificate.read_bytes() == before

    assert not kept("--days", 60), "nothing was there"
    assert not kept("--days", 61), "it ends within the 60 days"
    assert kept("--days", 61)
    assert not kept("--hostname", "gale.local"), "it lacks a name"
    assert not kept(), "it has one too many"
    key.unlink()
    assert not kept(), "it has no key"
    gale_ctl("tls", "issue", "node", "web-1", "--directory", directory)
    (directory / "web-1.key").replace(key)
    assert not kept(), "the key is another's"
    for file in directory.glob("ca.*"):
        file.unlink()
    gale_ctl("tls", "init", "--directory", directory)
    assert not kept(), "its authority is another"
    assert kept()


@pytest.mark.parametrize(
    ("words", "code", "complaint"),
    [
        (["lb", "lb-1"], 2, "NAME 'lb-1': a load balancer is named by its private IPv4 address"),
        (["node", "a b"], 2, "NAME 'a b': a name has 1 to 64 letters"),
        (["node", "web-1", "--hostname", "x"], 2, "--hostname x: only certificates of load balancers have host names"),
        (["operator", "ca"], 2, "NAME ca: it would replace the files of the authority"),
        (["operator", "taken"], 1, "taken.crt: belongs to node taken: move it away"),
        (["root", "anna"], 2, "invalid value for '{lb|node|operator|reader}'"),
        (["node", "web-1", "--days", str(CA_DAYS + 1)], 2, "invalid value for '--days'"),
        (["lb", "192.168.1.2", "--hostname", "ü"], 1, "cannot issue"),
    ],
)
def test_an_invalid_request_is_refused_and_changes_no_file(
    directory: Path, words: list[str], code: int, complaint: str
) -> None:
    gale_ctl("tls", "issue", "node", "taken", "--directory", directory)
    before = {path.name: path.read_bytes() for path in directory.iterdir()}
    refused = gale_ctl("tls", "issue", *words, "--directory", directory)
    assert (refused.returncode, complaint in refused.stderr) == (code, True), refused.stderr
    assert {path.name: path.read_bytes() for path in directory.iterdir()} == before


def test_without_an_authority_nothing_is_issued(tmp_path: Path) -> None:
    refused = gale_ctl("tls", "issue", "node", "web-1", "--directory", tmp_path)
    assert refused.stderr.strip() == (
        f"gale-ctl: {tmp_path}/ca.crt: cannot be read: No such file or directory;"
        " gale-ctl tls init creates an authority"
    )


def test_show_recognises_an_authority_and_refuses_other_files(directory: Path) -> None:
    assert gale_ctl("tls", "show", directory / "ca.crt").stdout.startswith("an authority, valid until 2")
    assert "not a certificate in PEM form" in gale_ctl("tls", "show", directory / "ca.key").stderr
    assert "cannot be read: No such file" in gale_ctl("tls", "show", directory / "none.crt").stderr


def test_ca_cert_and_key_must_be_given_together(directory: Path) -> None:
    two = gale_ctl("cluster", "status", "--ca", directory / "ca.crt", "--cert", directory / "ca.crt")
    assert two.returncode == 2
    assert "go together: give all three" in two.stderr


def test_certificate_options_may_come_from_the_environment(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for variable in ("GALE_CA", "GALE_CERT", "GALE_KEY"):
        monkeypatch.setenv(variable, str(directory / "ca.key"))
    asked = gale_ctl("cluster", "status", "--server", "127.0.0.1:1")
    assert (asked.returncode, "ca.key: not a certificate in PEM form" in asked.stderr) == (1, True)


def test_warnings_go_to_standard_error(directory: Path) -> None:
    gale_ctl("tls", "issue", "operator", "anna", "--days", 3, "--directory", directory)
    own = [
        f"--{option}={directory / file}"
        for option, file in (("ca", "ca.crt"), ("cert", "anna.crt"), ("key", "anna.key"))
    ]
    asked = gale_ctl("cluster", "status", "-o", "json", "--server", "127.0.0.1:1", *own)
    assert asked.stdout == ""
    assert asked.stderr.startswith('level=warning event="certificate expires: renew it"')
