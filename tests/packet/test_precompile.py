"""Test that the programs compiled when the package is installed are the ones that the first start needs."""

from dataclasses import replace
from pathlib import Path

import pytest

from gale.config import load_lb
from gale.core.config.shared_config import SLOTS
from gale.dataplane.listening.services import listeners
from gale.dataplane.programs.program import is_compiled, load
from gale.dataplane.settings import DataplaneSettings
from gale.lb.machine.programs import compile_for
from gale.linux.bpf import program_cache

pytestmark = pytest.mark.release("it compiles every build of a package")


SHIPPED = Path(__file__).parents[2] / "cmd/lb.toml"


def test_a_first_start_finds_what_was_compiled_for_the_sample(
    bpf: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(program_cache, "DIRECTORY", tmp_path / "cache")
    config = replace(load_lb(SHIPPED), private_interface="lo", public_interface="lo")
    settings = DataplaneSettings(
        public_interface="lo",
        private_interface="lo",
        source_address="192.168.1.2",
        source_address6=None,
        listeners=listeners(config.shared.services, ("203.0.113.2",), "lo"),
        slots=SLOTS,
        flows=config.file.forwarding.flows,
        learning_s=config.file.forwarding.learning_time / 1_000,
    )
    assert not is_compiled(settings)
    compile_for(config)
    assert is_compiled(settings)
    program = load(settings)
    assert program.file is not None
    program.close()
