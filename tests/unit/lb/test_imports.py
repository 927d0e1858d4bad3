"""Tests that gale-lb loads no large library that its configuration does not need."""

import subprocess
import sys

import pytest

STARTS = """
import sys
from gale.cli.lb import main

try:
    main(["--config", "/nonexistent/lb.toml"])  # This imports what a start does before it reads the file.
except SystemExit:
    import gale.lb.load_balancer

    print(*{name.partition(".")[0] for name in sys.modules})
"""


@pytest.mark.thorough("it starts another Python")
def test_a_load_balancer_without_tls_and_tunnels_loads_none_of_their_libraries() -> None:
    started = subprocess.run([sys.executable, "-c", STARTS], capture_output=True, text=True, check=True)
    loaded = set(started.stdout.split())
    assert "grpc" in loaded
    assert not loaded & {"cryptography", "pyroute2", "rich", "dns"}
