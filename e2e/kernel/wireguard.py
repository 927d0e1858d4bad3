"""Tests gale's WireGuard network on a kernel with the WireGuard module. `scripts/kernel-e2e mesh` starts it."""

import argparse
import subprocess
import sys
import tempfile
from pathlib import Path

from e2e.kernel import __main__ as vm
from e2e.kernel.precompile import compile_for_guest
from gale.config import load_lb
from gale.net.wireguard_keys import new_private_key, public_key
from tests.support import forks
from tests.support.wireguard_lab import WireguardLab

TESTS = ["e2e/dataplane/test_managed_wireguard.py", "-k", "serve_clients or during_transfers or expelled"]
PYTEST = ["-m", "pytest", "-c", "/dev/null", "--rootdir", ".", "-W", "ignore", "-p", "no:cacheprovider", "-v", "-x"]
"""pytest runs without plugins, because a slow guest would need a minute to import them."""


def main() -> None:
    parser = argparse.ArgumentParser(description="gale's own WireGuard network on another kernel")
    parser.add_argument("--kernel", type=Path, required=True)
    options, chosen = parser.parse_known_args()
    prepare()
    variables = ["env", f"{forks.WANTED}=yes", "PYTEST_DISABLE_PLUGIN_AUTOLOAD=1"]
    command = vm.in_this_folder([*variables, sys.executable, *PYTEST, *(chosen or TESTS)])
    command += " || { tail -v -n 30 build/failures/*wireguard*/*/*.log; exit 1; }"  # The guest keeps no files.
    sys.exit(vm.run(options.kernel, command, seconds=3600, steady=True))


def prepare() -> None:
    """Compile on the host what the slow guest needs: bytecode, and the BPF programs."""
    subprocess.run([sys.executable, "-m", "compileall", "-q", "gale", "gale_lab", "e2e", "tests"], check=True)
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "lb.toml"
        lab, key = WireguardLab("guest", Path(directory)), public_key(new_private_key())
        path.write_text(lab.configuration([("192.0.2.1:51820", key)], Path(directory)))
        compile_for_guest(load_lb(path))


if __name__ == "__main__":
    main()
