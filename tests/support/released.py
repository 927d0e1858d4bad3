"""Extracts the source code of gale's releases from the history of this clone.

These tests run the releases against the present code:

- e2e/dataplane/test_upgrade.py upgrades load balancers one at a time, and no TCP connection may break.
- e2e/dataplane/test_upgrade_procedure.py follows the manual, and kills leaders while versions are mixed.
- e2e/containers/test_upgrade.py upgrades and downgrades the Debian package.
- tests/packet/test_released_takeover.py replaces the programs of each release without losing a datagram.
- tests/unit/core/test_released_state.py replays the log of each release.

Upgrades from releases before 0.8.0 are untested with the Debian package, TLS, WireGuard or BGP.
"""

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

import gale
from gale_lab.options import lb_toml
from tests.support.labs import SITE

COMMITS = {
    "0.2.0": "dfab0e4",
    "0.3.0": "b15b232",
    "0.4.0": "3a514f4",
    "0.5.0": "10c1a33e",
    "0.6.0": "9263665f",
    "0.7.0": "17ebf789",
    "0.8.0": "cd809454",
    "0.9.0": "7003174a",
}
*_, LATEST = COMMITS
*_, PREVIOUS = (version for version in COMMITS if version != gale.__version__)
"""This is the latest release whose version number differs from that of the present code."""
FLOATING = replace(SITE, modes=("l4", "l2"), udp=False, site=False, ipv6=False)
"""Every release with floating addresses can run a lab with these options."""
ROOT = Path(__file__).parents[2]
_COMPILE = """
from pathlib import Path
from gale.config import load_lb
from gale.dataplane.programs.program import compile_ahead
try:
    from gale.lb.addresses import initial_settings  # up to 0.8.0
except ImportError:
    from gale.lb.network.addresses import initial_settings
compile_ahead(initial_settings(load_lb(Path("lb.toml")), "0.0.0.0", "::", ("0.0.0.0",)))
"""


def unpack(folder: Path, version: str = "0.2.0") -> None:
    """Unpack a release's code and tests into a folder. Skips the test if git does not have that commit."""
    archive = subprocess.run(
        ["git", "-C", ROOT, "archive", COMMITS[version], "gale", "bpf", "tests"], capture_output=True, check=False
    )
    if archive.returncode:
        pytest.skip(f"git does not know {COMMITS[version]}")
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    make_loadable(folder)


def compile_ahead(version: str = LATEST) -> None:
    """Fill the program cache with a release's programs for FLOATING, so that its lab needs no compiler."""
    with TemporaryDirectory() as name:
        folder = Path(name)
        unpack(folder, version)
        (folder / "lb.toml").write_text(lb_toml(FLOATING.topology("gale"), FLOATING, folder))
        subprocess.run([sys.executable, "-c", _COMPILE], cwd=folder, env={**os.environ, "PYTHONPATH": name}, check=True)


def make_loadable(tree: Path) -> None:
    """Replace a constant for which some kernels reject the programs of 0.2.0 and 0.3.0.

    The new value affects no map and no packet.
    """
    header = tree / "bpf" / "parse.h"
    if header.exists():  # Later versions keep it in a folder, and need no change.
        header.write_text(header.read_text().replace("MALFORMED_FRAME -1", "MALFORMED_FRAME 0x10000"))
