"""The house rules that a program can check, on every file that git knows."""

import ast
import re
import subprocess
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
# One word per thing (docs/ARCHITECTURE.md): what others call a backend or a real server is a node here. qemu's option
# for its memory has the word in its name.
BANNED = re.compile(r"\b(TODO|FIXME|XXX|(?<!\"memory-)backends?|real servers?)\b", re.IGNORECASE)
QUOTING = ("pyproject.toml", "docs/GLOSSARY.md", "docs/MIGRATING.md", "gale/importers/", "tests/unit/test_import_")
"""Keywords of other load balancers stand there as they are."""
GIVEN = ("gale/rpc/v1/", "tests/unit/samples/", "LICENSE", "bpf/LICENSE", ".lock", ".png", "tests/unit/test_tidy.py")


def known_files() -> list[str]:
    if not (ROOT / ".git").exists():
        pytest.skip("needs a git clone")
    listed = subprocess.run(["git", "ls-files"], cwd=ROOT, capture_output=True, text=True, check=True).stdout.split()
    return [name for name in listed if not any(part in name for part in GIVEN) and (ROOT / name).is_file()]


@pytest.fixture(scope="module")
def texts() -> dict[str, str]:
    return {name: (ROOT / name).read_text() for name in known_files()}


def test_every_python_file_says_what_it_is_for(texts: dict[str, str]) -> None:
    assert not [name for name, text in texts.items() if name.endswith(".py") and not text.startswith('"""')]


def test_every_bpf_file_has_its_licence(texts: dict[str, str]) -> None:
    sources = {name: text for name, text in texts.items() if name.startswith("bpf/") and name.endswith((".c", ".h"))}
    assert sources
    assert not [name for name, text in sources.items() if "SPDX-License-Identifier" not in text.splitlines()[0]]


def test_nothing_is_left_for_later_and_nodes_are_nodes(texts: dict[str, str]) -> None:
    assert not [
        f"{name}: {found[0]}"
        for name, text in texts.items()
        if (found := BANNED.search(text)) and not name.startswith(QUOTING)
    ]


def class_and_type_names(text: str) -> Iterator[tuple[str, bool]]:
    """Public names in CamelCase that a module defines, and whether each is a class."""
    for statement in ast.parse(text).body:
        match statement:
            case ast.ClassDef(name=name):
                yield name, True
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
                if re.match("[A-Z][a-z]", name):
                    yield name, False


def test_the_name_of_a_public_class_means_one_thing(texts: dict[str, str]) -> None:
    modules = [text for name, text in texts.items() if name.startswith("gale/") and name.endswith(".py")]
    names = [each for text in modules for each in class_and_type_names(text)]
    times = Counter(name for name, _ in names)
    assert not {name for name, is_class in names if is_class and not name.startswith("_") and times[name] > 1}


def test_the_documents_name_files_that_exist(texts: dict[str, str]) -> None:
    missing = []
    for name, text in texts.items():
        if name.endswith(".md"):
            for path in re.findall(r"`((?:gale|bpf|tests|e2e|bench|cmd|proto|scripts|docs)/[\w/.]+)`", text):
                if not (ROOT / path).exists():
                    missing.append(f"{name}: {path}")
    assert not missing
