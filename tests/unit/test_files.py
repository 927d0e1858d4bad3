"""Tests that files are read within limits and written atomically."""

import os
import tomllib
from pathlib import Path

import pytest

from gale.config import load_lb
from gale.config.writing import to_toml
from gale.errors import ConfigError
from gale.runtime.files import make_directory, read_bounded, write_durably


def test_files_without_an_end_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConfigError, match="it is larger than 8 MiB"):
        load_lb(Path("/dev/zero"))
    monkeypatch.setattr("gale.runtime.files.ENDS_WITHIN_S", 0.01)
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(ConfigError, match="reading it did not finish within"):
        load_lb(tmp_path / "pipe")


def test_a_pipe_of_the_shell_is_read() -> None:
    reading, writing = os.pipe()
    os.write(writing, b"text")
    os.close(writing)
    assert read_bounded(Path(f"/dev/fd/{reading}")) == b"text"
    os.close(reading)


def test_content_is_synced_before_it_has_its_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file, synced = tmp_path / "new" / "key", []

    def note(descriptor: int) -> None:
        path = Path(f"/proc/self/fd/{descriptor}").resolve()
        synced.append((path if path.is_dir() else path.read_bytes(), file.exists()))

    monkeypatch.setattr("os.fsync", note)
    make_directory(file.parent)
    write_durably(file, b"secret")
    assert synced == [(tmp_path, False), (b"secret", False), (file.parent, True)]


def test_a_write_that_fails_leaves_only_the_old_file(tmp_path: Path) -> None:
    write_durably(tmp_path / "key", b"old")
    with pytest.raises(FileExistsError):
        write_durably(tmp_path / "key", b"new", replace=False)
    assert [file.read_bytes() for file in tmp_path.iterdir()] == [b"old"]


def test_written_toml_keeps_every_text() -> None:
    text = '😀 "\\\n[tls]\x1b\x7f\u2028'
    tables = {
        "web": {"names": [text, ""], "inner": {text: [{"a": 1}, {}]}},
        "empty": {},
        "node": [{"check": {"tcp": 1}, "backup": True}, {"check": {"headers": {"A b": text}}}],
    }
    assert tomllib.loads(to_toml(tables, text)) == tables
