"""Copies the files of this clone to a test machine, including uncommitted changes."""

import hashlib
import os
import shutil
import subprocess
from pathlib import Path

from e2e.containers.base import ROOT
from e2e.containers.machines import Machine

CLONE = "/opt/gale"
UNPACKAGED = ("bench/", "e2e/", "tests/")


def source_files() -> list[str]:
    """Return the names of the files of this checkout that git does not ignore, whether it tracks them or not."""
    listing = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    names = subprocess.check_output(listing, cwd=ROOT, text=True).splitlines()
    return [name for name in names if os.path.lexists(ROOT / name)]


def digest() -> str:
    """Return a hash of all files that can affect the Debian package."""
    files = (ROOT / name for name in source_files() if not name.startswith(UNPACKAGED))
    content = b"".join(bytes(file) + file.read_bytes() for file in files if file.is_file())
    return hashlib.sha256(content).hexdigest()[:16]


def copy_clone(machine: Machine) -> Path:
    """Create a git clone with these files at CLONE on the machine, and return its path on the host."""
    return make_repository(machine.root / CLONE[1:])


def make_repository(folder: Path) -> Path:
    """Commit the files of this checkout as they are now, tracked or not, to a new repository. Return its folder."""
    for name in source_files():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(ROOT / name, folder / name, follow_symlinks=False)
    commit = "git -c user.name=test -c user.email=test@gale.invalid commit --quiet --message Test"
    subprocess.run(f"git init --quiet && git add --all && {commit}", shell=True, cwd=folder, check=True)
    return folder


def copy_commit(commit: str, machine: Machine) -> Path:
    """Create a git clone of an earlier commit at CLONE on the machine, and return its path on the host."""
    clone = machine.root / CLONE[1:]
    subprocess.run(["git", "clone", "--quiet", "--no-checkout", ROOT, clone], check=True)
    subprocess.run(["git", "checkout", "--quiet", commit], cwd=clone, check=True)
    return clone
