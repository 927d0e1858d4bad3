"""Compiles the BPF programs on the host for a guest's configuration, because the guest is slow."""

import sys
from pathlib import Path

from e2e.kernel.cards import GALE, PRIVATE
from gale.config import LbConfig, load_lb
from gale.core.config.shared_config import SLOTS
from gale.dataplane.programs.program import compile_ahead
from gale.dataplane.services import listeners
from gale.dataplane.settings import DataplaneSettings
from gale.lb.addresses import initial_settings


def compile_for_guest(config: LbConfig) -> None:
    """Compile the programs that gale-lb will need in a guest."""
    compile_ahead(initial_settings(config, "0.0.0.0", "::", ("0.0.0.0",)))


def main() -> None:
    """Compile for the driver tests. Importing gale-lb here also writes its bytecode to PYTHONPYCACHEPREFIX."""
    config = load_lb(Path(sys.argv[1]))
    own = f"{PRIVATE}.{GALE}"
    settings = DataplaneSettings(
        public_interface=config.public_interface,
        private_interface=config.private_interface,
        source_address=own,
        source_address6=None,
        listeners=listeners(config.shared.services, (own,), config.public_interface),
        slots=SLOTS,
        flows=config.file.forwarding.flows,
        learning_s=config.file.forwarding.learning_time / 1_000,
    )
    compile_ahead(settings)


if __name__ == "__main__":
    main()
