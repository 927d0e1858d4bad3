"""Provides labs that run an earlier release, and labs in gale's own WireGuard network."""

import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from gale.core.versions import parse_version
from gale_lab.cluster import Lab
from gale_lab.options import LabOptions
from tests.support import released
from tests.support.labs import UP_WITHIN_S, Labs, lab_prefix
from tests.support.wireguard_lab import WireguardLab


@pytest.fixture
def release(tmp_path: Path, version: str) -> str:
    """Return a PYTHONPATH that makes the lab run the programs of the test's parameter `version`."""
    released.unpack(tmp_path, version)
    return os.pathsep.join([str(tmp_path), *filter(None, [os.environ.get("PYTHONPATH")])])


@pytest.fixture
def released_lab(
    labs: Labs, release: str, monkeypatch: pytest.MonkeyPatch, version: str, options: LabOptions
) -> Iterator[Lab]:
    """Yield a lab whose programs are those of a release. Each runs the current version after its next start."""
    labs.discard()
    lab = Lab(lab_prefix("gale-e2e-up"))
    try:
        with monkeypatch.context() as patched:
            patched.setenv("PYTHONPATH", release)
            lab.up(replace(options, hook="") if parse_version(version) < (0, 5) else options)
        lab.wait_routing(UP_WITHIN_S)
        yield lab
    finally:
        lab.down()


@pytest.fixture(scope="module")
def wireguard_lab(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[WireguardLab]:
    """Yield a lab in gale's own WireGuard network, with the options in the module's WIREGUARD_LAB."""
    options = getattr(request.module, "WIREGUARD_LAB", {})
    lab = WireguardLab(lab_prefix("gale-mesh"), tmp_path_factory.mktemp("mesh"), **options)
    try:
        lab.up()
        yield lab
    finally:
        lab.down()


@pytest.fixture
def cluster(wireguard_lab: WireguardLab) -> WireguardLab:
    wireguard_lab.wait_routing()
    return wireguard_lab
