"""Compiles the BPF programs on the host for a guest's configuration, because the guest is slow."""

import sys
from pathlib import Path

from gale.config import LbConfig, load_lb
from gale.dataplane.programs.program import compile_ahead
from gale.lb.network.addresses import initial_settings


def compile_for_guest(config: LbConfig) -> None:
    """Compile the programs that gale-lb will need in a guest."""
    compile_ahead(initial_settings(config, "0.0.0.0", "::", ("0.0.0.0",)))


def main() -> None:
    """Compile for the driver tests. Importing gale-lb here also writes its bytecode to PYTHONPYCACHEPREFIX."""
    for file in sys.argv[1:]:
        compile_for_guest(load_lb(Path(file)))


if __name__ == "__main__":
    main()
