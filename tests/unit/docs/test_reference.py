"""Checks that the generated parts of docs/reference/ are up to date, and that the code describes all that they list."""

import ast
import re
from dataclasses import dataclass

import click
import pytest

from docgen import pages
from docgen.commands import COMMON_OPTIONS, leaves
from docgen.keys import declared_keys
from docgen.markdown import REFERENCE, ROOT
from gale.cli.ctl import main
from gale.core.config.keys import boolean, key
from gale.core.status.problems import PROBLEM_KINDS

COMMANDS = dict(leaves(main))


def test_the_generated_pages_are_up_to_date():
    stale = [page.name for page in pages.outdated()]
    assert not stale, f"run `make reference`, and commit {', '.join(stale)} in docs/reference/"


def test_an_outdated_page_would_be_found():
    text = (REFERENCE / "problems.md").read_text()
    edited = text.replace("| `dns` |", "| `names` |")
    assert edited != pages.filled(edited) == pages.filled(text)


def test_every_generated_section_is_on_one_page():
    names = [name for page in pages.PAGES for _, name, _ in pages.MARKED.findall(page.read_text())]
    assert sorted(names) == sorted(pages.SECTIONS)


@dataclass
class Undescribed:
    log: bool = key(boolean, False)


def test_a_key_without_a_description_is_refused():
    with pytest.raises(ValueError, match=r"the key service\.log has no description"):
        list(declared_keys(Undescribed, "service."))


def test_help_says_what_each_command_does_and_what_each_option_means():
    for name, command in COMMANDS.items():
        assert command.help, name
        assert not [option.opts for option in command.params if isinstance(option, click.Option) and not option.help]


def test_the_reference_explains_every_common_option():
    text = (REFERENCE / "commands.md").read_text().split("\n## Common options\n")[1].split("\n## ")[0]
    assert set(re.findall(r"(?<![\w-])--[a-z][a-z-]*", text)) == set(COMMON_OPTIONS)


@pytest.mark.thorough("it searches all of the source code")
def test_exactly_the_problems_that_gale_reports_have_a_remedy():
    """The code of a problem is that of a Condition with the default severity, or the name of a feature."""
    folders = ("core", "dataplane", "lb", "net", "raft", "rpc/management")
    files = [file for folder in folders for file in (ROOT / "gale" / folder).rglob("*.py")]
    texts = [file.read_text() for file in files if file != ROOT / "gale" / "core/status/problems.py"]
    codes = {
        call.args[0].value
        for text in texts
        if "Condition(" in text
        for call in ast.walk(ast.parse(text))
        if isinstance(call, ast.Call) and ast.unparse(call.func) in ("Condition", "_naming")
        if call.args and isinstance(call.args[0], ast.Constant)
        if all(word.arg != "severity" or ast.unparse(word.value) == "Severity.PROBLEM" for word in call.keywords)
    }
    features = {name for text in texts for name in re.findall(r'^    name = "(.+?)"', text, re.MULTILINE)}
    assert len(codes) > 20
    assert not codes - PROBLEM_KINDS.keys(), "describe these problems in gale/core/status/problems.py"
    assert not PROBLEM_KINDS.keys() - codes - features
