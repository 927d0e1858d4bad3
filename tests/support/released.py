"""Extracts the source code of gale's releases from the history of this clone."""

import subprocess
from pathlib import Path

import pytest

COMMITS = {"0.2.0": "dfab0e4", "0.3.0": "b15b232", "0.4.0": "3a514f4", "0.5.0": "10c1a33e"}
ROOT = Path(__file__).parents[2]


def unpack(folder: Path, version: str = "0.2.0") -> None:
    """Unpack a release's code and tests into a folder. Skips the test if git does not have that commit."""
    archive = subprocess.run(
        ["git", "-C", ROOT, "archive", COMMITS[version], "gale", "bpf", "tests"], capture_output=True, check=False
    )
    if archive.returncode:
        pytest.skip(f"git does not know {COMMITS[version]}")
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    make_loadable(folder)


def make_loadable(tree: Path) -> None:
    """Replace a constant for which some kernels reject the programs of 0.2.0 and 0.3.0.

    The new value affects no map and no packet.
    """
    header = tree / "bpf" / "parse.h"
    if header.exists():  # Later versions keep it in a folder, and need no change.
        header.write_text(header.read_text().replace("MALFORMED_FRAME -1", "MALFORMED_FRAME 0x10000"))
