"""Runs tests of gale's own WireGuard network on another kernel, with its module: scripts/kernel-e2e mesh."""

import argparse
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from e2e.kernel import __main__ as vm
from e2e.kernel.precompile import compile_for_guest
from e2e.tools import forks
from e2e.tools.wireguard_lab import WireguardLab
from gale.config import load_lb
from gale.net.wireguard_keys import new_private_key, public_key

TESTS = ["e2e/dataplane/test_managed_wireguard.py", "-k", "serve_clients or during_transfers or expelled"]
PYTEST = ["-m", "pytest", "-c", "/dev/null", "--rootdir", ".", "-W", "ignore", "-p", "no:cacheprovider", "-v", "-x"]
"""Without plugins, which a slow guest imports for a minute."""


def main() -> None:
    parser = argparse.ArgumentParser(description="gale's own WireGuard network on another kernel")
    parser.add_argument("--kernel", type=Path, required=True)
    parser.add_argument("--seconds", type=float, default=3600)
    options, chosen = parser.parse_known_args()
    prepare(options.kernel)
    variables = ["env", f"{forks.WANTED}=yes", "PYTEST_DISABLE_PLUGIN_AUTOLOAD=1"]
    command = vm.in_this_folder([*variables, sys.executable, *PYTEST, *(chosen or TESTS)])
    sys.exit(vm.run(options.kernel, command, options.seconds, steady=True))


def prepare(kernel: Path) -> None:
    """Compile here what the slow guest needs: bytecode, and the packet path for its kernel's tick."""
    subprocess.run([sys.executable, "-m", "compileall", "-q", "gale", "e2e", "tests"], check=True)
    (file,) = (kernel / "boot").glob("config-*")
    (tick,) = re.findall(r"^CONFIG_HZ=(\d+)$", file.read_text(), re.MULTILINE)
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "lb.toml"
        lab, key = WireguardLab("guest", Path(directory)), public_key(new_private_key())
        path.write_text(lab.configuration([("192.0.2.1:51820", key)], Path(directory)))
        compile_for_guest(load_lb(path), int(tick))


if __name__ == "__main__":
    main()
