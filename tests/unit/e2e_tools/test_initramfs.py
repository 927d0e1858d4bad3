"""Tests the order in which a guest loads its kernel modules."""

import lzma
from pathlib import Path

from e2e.kernel.__main__ import module_name, modules_in_order


def test_each_module_that_is_not_built_in_is_loaded_once_and_after_its_dependencies(tmp_path: Path) -> None:
    (tmp_path / "modules.builtin").write_text("kernel/drivers/virtio/virtio-ring.ko\n")
    needs = {"bridge.ko.xz": "stp,llc", "stp.ko": "llc", "llc.ko.xz": "", "virtio-pci.ko": "llc,virtio-ring"}
    for name, named in needs.items():
        content = b"ELF\0license=GPL\0depends=" + named.encode() + b"\0name=x\0"
        (tmp_path / name).write_bytes(lzma.compress(content) if name.endswith(".xz") else content)
    order = modules_in_order(tmp_path, ["virtio_ring", "bridge", "virtio_pci"])
    assert list(map(module_name, order)) == ["llc", "stp", "bridge", "virtio-pci"]
