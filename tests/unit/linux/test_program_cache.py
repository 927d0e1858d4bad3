"""Checks that compiled programs are cached and reused, and that a bad file or directory does no harm."""

import os
import platform
import shutil
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from gale.linux.bpf import functions, program_cache
from gale.linux.bpf.bpf_object import Compiled
from gale.linux.bpf.headers import BPF_DIRECTORY

MADE = Compiled({}, {"gale_public": bytes(16)})
TEXT, CFLAGS, PROGRAMS = b"int gale_public;", ("-DFLOWS=1", "-DSLOTS=2"), ("gale_public",)


class Compiler:
    """A Compiler stands in for BCC, and records the texts that it was asked to compile."""

    def __init__(self) -> None:
        self.texts: list[bytes] = []

    def __call__(self, text: bytes, cflags: Sequence[str], programs: Iterable[str]) -> Compiled:
        self.texts.append(text)
        return MADE


@pytest.fixture
def bcc(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Compiler:
    """Replace BCC, and start with an empty cache."""
    made = Compiler()
    monkeypatch.setattr(program_cache, "compile_text", made)
    monkeypatch.setattr(program_cache, "DIRECTORY", tmp_path / "cache" / "gale")
    return made


def load(text: bytes = TEXT) -> Path | None:
    code, file = program_cache.compiled(text, CFLAGS, PROGRAMS)
    assert code == MADE
    return file


def files() -> list[Path]:
    return sorted(program_cache.DIRECTORY.iterdir())


def test_the_second_start_reuses_what_the_first_has_compiled(bcc: Compiler) -> None:
    with capture_logs() as logged:
        assert load() is None
        assert load() == files()[0]
    assert (len(bcc.texts), logged) == (1, [])
    assert program_cache.DIRECTORY.stat().st_mode & 0o777 == 0o700
    assert files()[0].stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("damage", [b"", b"nonsense", b"\xff" * 100])
def test_a_damaged_file_is_compiled_again(bcc: Compiler, damage: bytes) -> None:
    load()
    (file,) = files()
    whole = file.read_bytes()
    file.write_bytes(damage)
    with capture_logs() as logged:
        assert load() is None
    assert [(line["log_level"], line["file"], line["why"]) for line in logged] == [
        ("warning", str(file), "its checksum is wrong")
    ]
    assert file.read_bytes() == whole
    assert (load(), len(bcc.texts)) == (file, 2)


def test_a_symbolic_link_in_the_cache_is_not_followed(bcc: Compiler, tmp_path: Path) -> None:
    load()
    (file,) = files()
    file.rename(tmp_path / "elsewhere")
    file.symlink_to(tmp_path / "elsewhere")
    with capture_logs() as logged:
        assert load() is None
    assert len(logged) == 1
    assert not file.is_symlink()


@pytest.mark.parametrize("foreign", ["by its mode", "by its owner"])
def test_a_directory_that_others_can_write_to_is_not_used(
    bcc: Compiler, monkeypatch: pytest.MonkeyPatch, foreign: str
) -> None:
    load()
    before = files()
    if foreign == "by its mode":
        program_cache.DIRECTORY.chmod(0o770)
    else:
        monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with capture_logs() as logged:
        assert load() is None
        assert load(b"another") is None
    assert (len(bcc.texts), files()) == (3, before)
    assert {(line["log_level"], line["event"]) for line in logged} == {("warning", "compiled programs are not cached")}
    assert all("nobody else may write there" in line["why"] for line in logged)


@pytest.mark.parametrize("obstacle", [Path.symlink_to, lambda path, _: path.touch()], ids=["a link", "a file"])
def test_an_unusable_directory_only_costs_the_time_to_compile(
    bcc: Compiler, tmp_path: Path, obstacle: Callable
) -> None:
    program_cache.DIRECTORY.parent.mkdir()
    obstacle(program_cache.DIRECTORY, tmp_path)
    before = sorted(tmp_path.iterdir())
    with capture_logs() as logged:
        assert load() is None
        assert load() is None
    assert len(bcc.texts) == len(logged) == 2
    assert sorted(tmp_path.iterdir()) == before


def test_a_full_disk_is_logged_and_leaves_no_file(bcc: Compiler, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object, **__: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "rename", full)
    with capture_logs() as logged:
        assert load() is None
    assert [line["why"] for line in logged] == ["No space left on device"]
    assert files() == []


def test_the_most_recently_used_files_are_kept(bcc: Compiler, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(program_cache, "FILES_MAX", 3)
    texts = [b"%d" % number for number in range(4)]
    for age, text in enumerate(texts[:3]):
        load(text)
        os.utime(program_cache.DIRECTORY / f"{program_cache.key(text, CFLAGS, PROGRAMS)}.bpf", (1000 + age, 1000 + age))
    assert load(texts[0]), "this makes it the most recently used"
    foreign = program_cache.DIRECTORY / "notes"
    foreign.write_text("")
    leftover = program_cache.DIRECTORY / f"{'0' * 64}.1.bpf"  # A process that is killed while it writes leaves this.
    leftover.write_text("")
    os.utime(leftover, (900, 900))
    load(texts[3])
    assert [bool(load(text)) for text in (texts[0], texts[2], texts[3])] == [True, True, True]
    assert len(files()) == 4
    assert (foreign.exists(), leftover.exists()) == (True, False)
    assert load(texts[1]) is None


def test_everything_that_compiling_depends_on_is_in_the_key(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    keys = [
        program_cache.key(TEXT, CFLAGS, PROGRAMS),
        program_cache.key(TEXT + b" ", CFLAGS, PROGRAMS),
        program_cache.key(TEXT, CFLAGS[:1], PROGRAMS),
        program_cache.key(TEXT, ["".join(CFLAGS)], PROGRAMS),
        program_cache.key(TEXT, CFLAGS, [*PROGRAMS, "gale_private"]),
        program_cache.key(TEXT, [*CFLAGS, *PROGRAMS], []),
    ]
    bpf = tmp_path / "bpf"
    shutil.copytree(BPF_DIRECTORY, bpf)
    monkeypatch.setattr("gale.linux.bpf.compiler.BPF_DIRECTORY", bpf)
    assert program_cache.key(TEXT, CFLAGS, PROGRAMS) == keys[0], "where the sources are does not matter"
    (bpf / "include" / "linux" / "version.h").write_text("")
    keys.append(program_cache.key(TEXT, CFLAGS, PROGRAMS))
    (bpf / "flows/flow.h").rename(bpf / "flows.h")
    keys.append(program_cache.key(TEXT, CFLAGS, PROGRAMS))
    binding = tmp_path / "bcc.py"
    monkeypatch.setattr(program_cache, "find_spec", lambda name: SimpleNamespace(origin=str(binding)))
    for contents in ("", "version 1"):
        binding.write_text(contents)
        keys.append(program_cache.key(TEXT, CFLAGS, PROGRAMS))
    assert Path(functions.__file__) in program_cache._TOOLS
    monkeypatch.setattr(program_cache, "_TOOLS", [linker := tmp_path / "functions.py"])
    for contents in ("one linker", "another"):
        linker.write_text(contents)
        keys.append(program_cache.key(TEXT, CFLAGS, PROGRAMS))
    monkeypatch.setattr(platform, "machine", lambda: "aarch64")
    keys.append(program_cache.key(TEXT, CFLAGS, PROGRAMS))
    assert len(set(keys)) == len(keys)


def test_starts_at_the_same_time_compile_once(bcc: Compiler, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(program_cache, "compile_text", lambda *asked: time.sleep(0.1) or bcc(*asked))
    with ThreadPoolExecutor(3) as threads:
        list(threads.map(load, [TEXT] * 3))
    assert len(bcc.texts) == len(files()) == 1


def test_a_compiler_that_hangs_holds_up_no_other_start(bcc: Compiler, monkeypatch: pytest.MonkeyPatch) -> None:
    def hanging(*asked: object) -> Compiled:
        monkeypatch.setattr(program_cache, "compile_text", bcc)
        assert load() is None
        return MADE

    monkeypatch.setattr(program_cache, "LOCK_WAIT_S", 0.05)
    monkeypatch.setattr(program_cache, "compile_text", hanging)
    load()
