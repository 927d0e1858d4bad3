"""Finds the files on which a step of the release check depends, and notices when they change."""

import hashlib
import re
import subprocess
from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from pathlib import Path

from tests.support.release_claims import PAGE
from tests.support.release_steps import Step

RESULTS = Path("tests/release-check.json")
RUNNER = "tests/support/release_*"
NO_INPUTS = ":!bench/results", f":!{RUNNER}", f":!{RESULTS}", f":!{PAGE}"
"""A change to these files makes no step due. A change to a step's own definition does."""
_MODULE = re.compile(r"\b((?:tests|e2e|bench|gale_lab)(?:\.\w+)*)(?: import (\([^)]*|.*))?")
"""This matches a module of the test code, whether it is imported or named in a command."""


def git(*arguments: str) -> list[str]:
    return subprocess.check_output(["git", "-c", "core.quotePath=false", *arguments], text=True).splitlines()


def changed_since(commit: str) -> list[str]:
    """Return the files that differ from a commit, including those that git does not track yet."""
    changed = git("diff", "--name-only", "--no-renames", commit, "--", *NO_INPUTS)
    return changed + git("ls-files", "--others", "--exclude-standard", *NO_INPUTS)


def input_files(step: Step, deleted: Iterable[str] = ()) -> set[str]:
    """Return the step's stated inputs, its tests, and the test code that these import, directly or not.

    Imports of gale itself are not followed, because nearly every test reaches all of it.
    """
    files = {*git("ls-files", "--cached", "--others", "--exclude-standard", *NO_INPUTS), *deleted}
    found = {file for file in files if _is_below(file, step.files)}
    found |= files & {str(folder / "conftest.py") for file in found for folder in Path(file).parents}
    found |= files.intersection(_modules_in(" ".join((*step.installs, *step.command))))
    unread = list(found)
    while unread:
        if (path := Path(unread.pop())).suffix == ".py" and path.exists():
            new = files.intersection(_modules_in(path.read_text())) - found
            found |= new
            unread += new
    return found | {file for file in files if file.startswith(step.inputs)}


def is_concerned(step: Step, changed: Collection[str]) -> bool:
    return not input_files(step, deleted=changed).isdisjoint(changed)


def inputs_hash(step: Step, steps: Iterable[Step]) -> str:
    """Return a hash of what a step does, and of its inputs as they are now, committed or not."""
    # Which tests a step runs also depends on those that other steps take from its paths.
    taken = [(other.paths, other.only) for other in steps if any(_is_below(file, step.files) for file in other.files)]
    digest = hashlib.sha256(repr((replace(step, minutes=0, installs=()), taken)).encode())
    for name in sorted(input_files(step)):
        if Path(name).is_file():
            digest.update(name.encode() + b"\0" + Path(name).read_bytes())
    return digest.hexdigest()[:16]


def _is_below(file: str, paths: Iterable[str]) -> bool:
    return any(f"{file}/".startswith(f"{path}/") for path in paths)


def _modules_in(text: str) -> Iterator[str]:
    """Yield the files that may hold the modules which a text names."""
    for package, imported in _MODULE.findall(text):
        for module in (package, *(f"{package}.{name}" for name in re.findall(r"\w+", imported))):
            for ending in (".py", "/__init__.py", "/__main__.py") if "." in module else ():
                yield module.replace(".", "/") + ending
