"""Skips the tests of this folder on machines that lack the programs that they compare gale with."""

import shutil

import pytest

from e2e.comparison.programs import STREAM_MODULE


@pytest.fixture(scope="session", autouse=True)
def _programs() -> None:
    if not all(map(shutil.which, ("busybox", "dockerd", "haproxy", "iptables"))) or not STREAM_MODULE.exists():
        pytest.skip("needs apt-get install busybox-static docker.io haproxy iptables libnginx-mod-stream nginx")
