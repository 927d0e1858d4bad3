"""Tests that no input exhausts a parser, and that the limits mistake no text for structure."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
import tomli
import yaml
from hypothesis import given
from hypothesis import strategies as st

from gale.config.limits import LimitError, limited_json, limited_toml, load_yaml_as_text
from tests.unit.worst_inputs import PARSERS

IN_CI = ("TOML in", "JSON in", "DNS")
RELEASE, THOROUGH = pytest.mark.release("it takes minutes"), pytest.mark.thorough("it parses megabytes")
TEXTS = st.lists(st.sampled_from([*"\"'\\#\n=]", "[" * 40, "a." * 40, '""', "''", "\\\\", '\\"']), max_size=6).map(
    "".join
)


@pytest.mark.parametrize(
    "parser", [pytest.param(name, marks=THOROUGH if name.startswith(IN_CI) else RELEASE) for name in PARSERS]
)
@pytest.mark.timeout(900)
def test_the_worst_inputs_need_little_memory_and_get_one_line(parser: str, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.unit.worst_inputs", parser, str(tmp_path)]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], stdout=subprocess.PIPE, text=True, check=True)
    outcomes = {report["input"]: report["outcome"] for report in map(json.loads, done.stdout.splitlines())}
    for title, (_, expected) in PARSERS[parser][1].items():
        assert re.fullmatch(r"accepted|refused: .{1,1000}", outcomes[title]), title
        assert "internal error" not in outcomes[title], title
        assert re.search(expected, outcomes[title]), title


@given(TEXTS)
def test_toml_strings_and_comments_end_where_the_parser_ends_them(text: str) -> None:
    values = (f"{quote}{text}{quote}" for quote in ('"', "'", '"""', "'''"))
    for value in (*values, f"1 #{text}\n"):
        try:
            if tomli.loads(document := f"a = [{value}, 7]")["a"][-1] != 7:
                continue
        except tomli.TOMLDecodeError:
            continue
        assert limited_toml(document) == document
        with pytest.raises(LimitError, match="nested"):
            limited_toml(document.replace("7", "{" + "a." * 16 + "a = 1}"))


@given(TEXTS, st.integers(65_480, 65_540))
def test_json_strings_end_where_the_parser_ends_them(text: str, padding: int) -> None:
    start = f"{' ' * padding}[{json.dumps(text)},"
    limited_json(start + "[" * 31)
    with pytest.raises(LimitError, match="nested"):
        limited_json(start + "[" * 32)


def test_yaml_is_read_as_pyyaml_reads_it() -> None:
    text = (
        "---\ntotal: 010\nbans:\n- &first {until: null, why: &why no}\n- *first\n- why: *why\n  who: >\n    a\n    b\n"
    )
    assert load_yaml_as_text(text) == yaml.load(text, yaml.BaseLoader)
