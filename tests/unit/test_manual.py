"""Tests that the pages which messages cite are files of the installation."""

import re
from pathlib import Path

import pytest

from docgen.markdown import slug
from gale.cli.errors import print_error
from gale.installed import manual
from gale.installed.manual import with_manual_paths
from tests.support.ctl import Ctl

ROOT = Path(__file__).parents[2]


def test_every_cited_page_is_found() -> None:
    sources = "".join(path.read_text() for path in (ROOT / "gale").rglob("*.py"))
    pages = set(re.findall(r"docs/(?!contributing)[\w/-]+\.md", sources))
    assert "docs/RECOVERY.md" in pages
    for page in pages:
        assert with_manual_paths(f"see {page}#a-section.") == f"see {ROOT / page} (#a-section)."


def test_the_package_cites_its_compressed_page_if_dpkg_has_installed_it(tmp_path: Path, monkeypatch) -> None:
    in_wheel, compressed = tmp_path / "gale/docs/RECOVERY.md", tmp_path / "RECOVERY.md.gz"
    in_wheel.parent.mkdir(parents=True)
    monkeypatch.setattr(manual, "_GALE", tmp_path / "gale")
    monkeypatch.setattr(manual, "_DEBIAN_MANUAL", tmp_path)
    monkeypatch.setattr("sys.prefix", "/usr/lib/gale")
    for page in (in_wheel, compressed):
        page.touch()
        assert with_manual_paths("(docs/RECOVERY.md)") == f"({page})"


@pytest.mark.parametrize("section", ["two-leaders", "two-different-logs"])
def test_an_older_load_balancers_citation_leads_to_the_present_page(section: str) -> None:
    page = ROOT / "docs/RECOVERY.md"
    assert with_manual_paths(f"docs/reference/repairs.md#{section}") == f"{page} (#{section})"
    assert section in map(slug, re.findall(r"(?m)^## (.*)", page.read_text()))


@pytest.mark.parametrize("text", ["/srv/docs/RECOVERY.md", "docs/mine.md", "'docs/RECOVERY.md'"])
def test_a_users_path_stays(text: str) -> None:
    assert with_manual_paths(text) == text


def test_errors_have_the_path(capsys) -> None:
    print_error("gale-lb", "restore a backup (docs/RECOVERY.md)")
    assert f"({ROOT}/docs/RECOVERY.md)" in capsys.readouterr().err


@pytest.mark.parametrize(("command", "page"), [("counters", "reference/verdicts.md"), ("import", "MIGRATING.md")])
def test_help_has_the_path(command: str, page: str) -> None:
    assert f"{ROOT}/docs/{page}" in Ctl().run(f"{command} --help").stdout
