"""Test how `gale-lb --check` tries the kernel. `scripts/kernel-e2e check` does so on kernels that lack something."""

import errno
import os
import platform
import re
import struct
import subprocess
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from gale.cli.kernel_check import check_kernel
from gale.cli.lb import main as gale_lb
from gale.dataplane.programs import trial
from gale.dataplane.programs.program import compilation_request
from gale.errors import DataplaneError, HostError
from gale.linux.bpf import btf, features, program_cache, syscall
from gale.linux.bpf.bpf_object import Compiled
from gale.linux.bpf.compiler import source
from gale.linux.bpf.verifier import load_verified

pytestmark = pytest.mark.thorough("it loads programs of its own")

ACCEPTED = f"kernel: Linux {platform.release()} accepts gale's BPF programs"
XDP_LOAD_BYTES, FIRST_LISTED_HELPER = 189, 65
NOBODY = 65534


def call(helper: int) -> bytes:
    return struct.pack("=BBhi", 0x85, 0, 0, helper) + features.RETURN_ZERO


@pytest.fixture(scope="module")
def compiled() -> Compiled:
    return program_cache.compiled(*compilation_request(trial.trial_settings(floating=True, routed=False)))[0]


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "lb.toml").write_text('[public_interface]\nnet_interface_public = "eth77"')
    return tmp_path / "lb.toml"


def check_in_namespaces(script: str, file: Path) -> "subprocess.CompletedProcess[str]":
    """Run a shell script with its own mounts and network. In it, "$@" is the command that checks the file."""
    check = [sys.executable, "-m", "gale.cli.lb", "--config", str(file), "--check"]
    command = ["unshare", "--mount", "--net", "sh", "-ec", script, "sh", *check]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_the_answer_is_on_standard_error_even_if_the_file_is_for_another_machine(file: Path) -> None:
    result = CliRunner().invoke(gale_lb, ["--config", str(file), "--check"])
    assert (result.exit_code, result.stderr.splitlines()[-1]) == (0, ACCEPTED)
    assert re.fullmatch(r".*valid; hash of the shared keys: \w+\n", result.stdout)


def test_the_kernel_is_tried_without_a_file(tmp_path: Path) -> None:
    result = CliRunner().invoke(gale_lb, ["--config", str(tmp_path / "lb.toml"), "--check"])
    *_, answer, error = result.stderr.splitlines()
    assert (result.exit_code, result.stdout, answer) == (2, "", ACCEPTED)
    assert error.endswith("lb.toml: cannot be read: No such file or directory")


def test_another_user_learns_that_the_kernel_was_not_tried() -> None:
    os.seteuid(NOBODY)
    try:
        report = check_kernel(None)
    finally:
        os.seteuid(0)
    assert report == ("kernel: not tried, because only root may do that: repeat this command with sudo", ())


def test_nothing_is_mounted_pinned_or_attached(file: Path) -> None:
    """The network namespaces of other tests are left out, because their mounts disappear here too when they end."""
    state = "ip -details link; tc qdisc; grep -v ^nsfs /proc/self/mounts; ls -AR /sys/fs/bpf"
    done = check_in_namespaces(f'mount -t sysfs sys /sys; {state}; echo ====; "$@" >&2; {state}', file)
    before, after = done.stdout.split("====\n")
    assert (before, done.stderr.splitlines()[-1]) == (after, ACCEPTED)


@pytest.mark.release
def test_a_container_without_the_right_to_mount_needs_the_bpf_file_system(file: Path) -> None:
    restricted = 'setpriv --bounding-set=-sys_admin --inh-caps=-sys_admin "$@"'
    without = check_in_namespaces(f"mount -t sysfs sys /sys; {restricted}", file).stderr
    assert f"/sys/fs/bpf: no BPF file system, and none can be mounted ({os.strerror(errno.EPERM)})" in without
    assert "cannot run gale" in without
    mounted = check_in_namespaces(f"mount -t bpf bpf /sys/fs/bpf; {restricted}", file).stderr
    assert f"{ACCEPTED}; its modules were not tried, because no network namespace can be created" in mounted


def test_the_maps_are_small_and_everything_is_closed_again(monkeypatch: pytest.MonkeyPatch) -> None:
    def open_objects() -> Mapping[str, int]:
        """Return the memory of each open map and program, by its ID in the kernel.

        File descriptors would not identify them: the garbage collector may close the maps of earlier tests at any time,
        and the trial then gets the same numbers.
        """
        memory = {}
        for path in list(Path("/proc/self/fdinfo").iterdir()):
            with suppress(FileNotFoundError):
                if found := re.search(r"(?s)memlock:\s+(\d+).*?((?:map|prog)_id:\s+\d+)", path.read_text()):
                    memory[found[2]] = int(found[1])
        return memory

    def load_and_measure(*arguments: object) -> int:
        sizes.append(sum(size for name, size in open_objects().items() if name not in before))
        return load_verified(*arguments)  # type: ignore[arg-type]

    before, sizes = open_objects(), list[int]()
    monkeypatch.setattr(trial, "load_verified", load_and_measure)
    assert trial.why_refused.__wrapped__(floating=True, routed=False) == ""
    assert 1_000_000 < max(sizes) < 10_500_000 + 100_000 * (os.cpu_count() or 1)
    assert open_objects().keys() <= before.keys()


def test_a_trial_reads_the_cache_of_another_user_and_never_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    request = source("node/decap.c"), [], ["gale_clamp"]
    monkeypatch.setattr(program_cache, "DIRECTORY", tmp_path / "cache")
    fresh = program_cache.compiled_without_writing(*request)
    assert not (tmp_path / "cache").exists()
    (tmp_path / "cache").mkdir()
    marked = replace(fresh, programs={"gale_clamp": features.RETURN_ZERO})
    (tmp_path / "cache" / f"{program_cache.key(*request)}.bpf").write_bytes(marked.as_bytes())
    os.chown(tmp_path / "cache", NOBODY, NOBODY)
    assert program_cache.compiled_without_writing(*request).programs == marked.programs


@pytest.mark.parametrize(("code", "remedy"), [(errno.EMFILE, "open files, which"), (errno.ENOMEM, "Free some memory")])
def test_a_shortage_is_not_blamed_on_the_kernel(monkeypatch: pytest.MonkeyPatch, code: int, remedy: str) -> None:
    """A program with functions needs one more descriptor than the smallest one, for its type information."""

    def load(name: str, kind: str, instructions: bytes, log: Any, functions: Any, tagged: bool) -> int:
        if functions:
            raise OSError(code, os.strerror(code))
        return syscall.load_program(name, kind, instructions, log)

    for module in ("features", "verifier"):
        monkeypatch.setattr(f"gale.linux.bpf.{module}.load_program", load)
    with pytest.raises(DataplaneError, match=remedy):
        load_verified("program", "xdp", features._PASS_CONTEXT, [features._READS_CONTEXT])


def test_a_helper_that_the_kernel_does_not_offer_is_named() -> None:
    """No kernel offers XDP's helpers to a TC program, so this one answers as an old kernel would."""
    assert features.missing_for_program("xdp", call(XDP_LOAD_BYTES)) == []
    with pytest.raises(DataplaneError, match=r"lacks the helper function bpf_xdp_load_bytes \(added in Linux 5.18\): "):
        load_verified("program", "tc", call(XDP_LOAD_BYTES), ())
    assert features.missing_for_program("xdp", call(9999)) == [features.Feature("the helper function number 9999")]


@pytest.mark.skipif(
    tuple(map(int, re.findall(r"\d+", platform.release())[:2])) < (6, 8), reason="this kernel knows no argument tags"
)
def test_the_programs_load_if_the_kernel_cannot_look_up_the_type_of_the_context(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A type that is not in the kernel's BTF has the same effect as a kernel without BTF."""
    assert not features.needs_context_tags("xdp")
    monkeypatch.setattr(btf, "_CONTEXTS", {"xdp": "unknown", "tc": "unknown"})
    assert features.needs_context_tags("xdp")
    features.require_global_functions()
    assert trial.why_refused.__wrapped__(floating=True, routed=False) == ""


def test_a_kernel_that_has_neither_btf_nor_tags_gets_the_commands_to_upgrade(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(btf, "_CONTEXTS", {"xdp": "unknown"})
    monkeypatch.setattr(
        syscall, "describe", lambda name, kind, functions, _: btf.describe(name, kind, functions, False)
    )
    with pytest.raises(HostError, match=r"CONFIG_DEBUG_INFO_BTF.*Linux 6\.12.*Raspberry Pi OS.*apt full-upgrade"):
        features.require_global_functions()


def test_a_map_type_that_the_kernel_does_not_know_is_named(compiled: Compiled) -> None:
    layouts = list(compiled.maps.values())
    missing = features.missing_for_maps([*layouts, replace(layouts[0], kind=9999, flags=0)])
    assert features.complaint_about(missing).startswith("this kernel lacks the map type 9999: boot one that was built")


def test_each_newer_helper_that_gale_calls_has_its_name(compiled: Compiled) -> None:
    called = features.helpers_in(b"".join(compiled.programs.values()))
    assert {number for number in called if number >= FIRST_LISTED_HELPER} <= features.HELPERS.keys()
    names = re.findall(r"^\s*FN\((\w+)", Path("/usr/include/linux/bpf.h").read_text(), re.MULTILINE)
    assert all(helper.name == f"bpf_{names[number]}" for number, helper in features.HELPERS.items())
