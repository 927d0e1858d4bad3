"""Test that several gale processes can share one BPF file system."""

import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from gale.dataplane.programs.pins import Pins
from gale.linux.bpf.by_id import find_pins


def test_a_search_skips_a_folder_that_is_removed_meanwhile(tmp_path: Path) -> None:
    pins = {tmp_path / instance / "maps" / "flows" for instance in ("first", "second", "third")}
    for pin in pins:
        pin.parent.mkdir(parents=True)
        pin.touch()
    search = find_pins(tmp_path, "*/*/*")
    pins.remove(next(search))
    shutil.rmtree(pins.pop().parent.parent)
    assert set(search) == pins


def test_removing_the_last_folder_does_not_harm_a_process_that_starts(tmp_path: Path) -> None:
    def start_and_remove(interface: str) -> None:
        pins = Pins(interface, tmp_path)
        for _ in range(200):
            pins.write_record("owner", interface)
            assert pins.read_record("owner") == interface
            pins.remove()

    with ThreadPoolExecutor() as pool:
        list(pool.map(start_and_remove, ("first", "second")))
    assert not tmp_path.is_mount()
