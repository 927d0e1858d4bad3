"""Checks the project's conventions that can be automated, on every file that git tracks."""

import re
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
UNFINISHED_MARKER = re.compile(r"\b(TODO|FIXME|XXX)\b", re.IGNORECASE)
EXEMPT = ("gale/rpc/v1/", "tests/unit/samples/", "LICENSE", "bpf/LICENSE", ".lock", ".png", "tests/unit/test_tidy.py")


def tracked_files() -> list[str]:
    if not (ROOT / ".git").exists():
        pytest.skip("needs a git clone")
    listed = subprocess.run(["git", "ls-files"], cwd=ROOT, capture_output=True, text=True, check=True).stdout.split()
    return [name for name in listed if not any(part in name for part in EXEMPT) and (ROOT / name).is_file()]


@pytest.fixture(scope="module")
def texts() -> dict[str, str]:
    return {name: (ROOT / name).read_text() for name in tracked_files()}


def test_every_python_file_starts_with_a_docstring(texts: dict[str, str]) -> None:
    assert not [name for name, text in texts.items() if name.endswith(".py") and not text.startswith('"""')]


def test_every_bpf_file_has_its_licence(texts: dict[str, str]) -> None:
    sources = {name: text for name, text in texts.items() if name.startswith("bpf/") and name.endswith((".c", ".h"))}
    assert sources
    assert not [name for name, text in sources.items() if "SPDX-License-Identifier" not in text.splitlines()[0]]


def test_the_package_names_the_libraries_inside_re2(texts: dict[str, str]) -> None:
    for words in ("Abseil", "Wenzel Jakob", "Redistributions in binary form must reproduce"):
        assert ("google-re2" in texts["pyproject.toml"]) == (words in texts["debian/copyright"])


def test_nothing_is_left_for_later(texts: dict[str, str]) -> None:
    assert not [f"{name}: {match[0]}" for name, text in texts.items() if (match := UNFINISHED_MARKER.search(text))]


def test_the_documents_name_files_that_exist(texts: dict[str, str]) -> None:
    missing = []
    for name, text in texts.items():
        if name.endswith(".md"):
            for path in re.findall(r"`((?:gale|gale_lab|bpf|tests|e2e|bench|cmd|proto|scripts|docs)/[\w/.]+)`", text):
                if not (ROOT / path).exists():
                    missing.append(f"{name}: {path}")
    assert not missing
