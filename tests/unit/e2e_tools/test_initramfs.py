"""Tests the format of the initramfs, and the order in which its kernel modules are loaded."""

import lzma
import shutil
import subprocess
from pathlib import Path

import pytest

from e2e.kernel.__main__ import module_name, modules_in_order
from e2e.kernel.initramfs import END, archive
from tests.support.timeouts import WAIT_S


def test_every_entry_is_aligned_to_four_bytes_and_has_its_sizes() -> None:
    packed = archive(["a"], {"b": b"12345", "long/name": b""})
    entries: list[tuple[str, bytes]] = []
    offset = 0
    while not entries or entries[-1][0] != END:
        assert packed[offset : offset + 6] == b"070701"
        fields = [int(packed[offset + 6 + 8 * i : offset + 14 + 8 * i], 16) for i in range(13)]
        size, name_size = fields[6], fields[11]
        name = packed[offset + 110 : offset + 110 + name_size - 1].decode()
        offset += -(-(110 + name_size) // 4) * 4
        entries.append((name, packed[offset : offset + size]))
        offset += -(-size // 4) * 4
    assert entries == [("a", b""), ("b", b"12345"), ("long/name", b""), (END, b"")]
    assert offset == len(packed)


@pytest.mark.skipif(shutil.which("cpio") is None, reason="cpio is not installed")
def test_cpio_unpacks_it(tmp_path: Path) -> None:
    subprocess.run(["cpio", "-idm"], input=archive(["a"], {"a/b": b"x"}), cwd=tmp_path, check=True, timeout=WAIT_S)
    assert (tmp_path / "a" / "b").read_bytes() == b"x"


def test_each_module_is_loaded_once_and_after_its_dependencies(tmp_path: Path) -> None:
    needs = {"bridge": "stp,llc", "stp": "llc", "llc": "", "sch_ingress": "", "virtio-pci": "llc"}
    for name, named in needs.items():
        (tmp_path / f"{name}.ko").write_bytes(b"ELF\0license=GPL\0depends=" + named.encode() + b"\0name=x\0")
    order = [file.stem for file in modules_in_order(tmp_path, ["bridge", "sch_ingress", "virtio_pci"])]
    assert order == ["llc", "stp", "bridge", "sch_ingress", "virtio-pci"]


def test_built_in_modules_are_left_out(tmp_path: Path) -> None:
    (tmp_path / "modules.builtin").write_text("kernel/drivers/virtio/virtio-pci.ko\n")
    (tmp_path / "veth.ko").write_bytes(b"ELF\0depends=virtio-pci\0name=x\0")
    assert [file.name for file in modules_in_order(tmp_path, ["virtio_pci", "veth"])] == ["veth.ko"]


def test_compressed_modules_are_read_too(tmp_path: Path) -> None:
    for name, needs in {"igb": b"dca", "dca": b""}.items():
        (tmp_path / f"{name}.ko.xz").write_bytes(lzma.compress(b"ELF\0depends=" + needs + b"\0name=x\0"))
    assert [module_name(file) for file in modules_in_order(tmp_path, ["igb"])] == ["dca", "igb"]
