"""Tests that advice about addresses and certificates fits the kind of cluster that prints it."""

from datetime import UTC, datetime
from pathlib import Path

import pytest

from gale.cli.setup import files
from gale.cli.setup.files import LB, lb_toml
from gale.config.lb import LbConfig, parse_lb
from gale.errors import GaleError
from gale.lb.cluster.identity import own_credentials
from gale.lb.network.addresses import own_address
from gale.net.certificates import issue, make_ca
from gale.net.identities import Identity, Role
from tests.support.ctl import Ctl

OLD, NEW = "192.168.1.2", "192.168.1.7"


@pytest.fixture(autouse=True)
def certificates(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "ETC", tmp_path / "gale")
    ca = make_ca(datetime.now(UTC))
    own = issue(ca, Identity(Role.LOAD_BALANCER, OLD), datetime.now(UTC))
    for path, pem in ((LB.ca, ca.certificate), (LB.cert, own.certificate), (LB.key, own.key)):
        LB.write(path, pem)


def config(ip: str, managed: bool) -> LbConfig:
    text = lb_toml("eth0", "eth0", [f"{ip}:9090"], {}, {})
    return parse_lb(LB.config, text if managed else text.replace("managed =", "#").replace("ca_key =", "#"))


@pytest.mark.parametrize(
    ("managed", "about_list", "about_certificate"),
    [(True, "keeps its address", "keeps its address"), (False, "list this load balancer too", "tls issue")],
)
def test_a_changed_address(managed: bool, about_list: str, about_certificate: str) -> None:
    with pytest.raises(GaleError, match=about_list):
        own_address(config(OLD, managed), [NEW])
    with pytest.raises(GaleError, match=about_certificate):
        own_credentials(config(NEW, managed), NEW)


def test_tls_issue_names_the_authority_of_the_cluster(tmp_path: Path) -> None:
    done = Ctl().run("tls issue operator anna --directory", tmp_path, code=None)
    assert f"--directory {LB.directory}" in done.stderr
    assert "tls init" not in done.stderr
