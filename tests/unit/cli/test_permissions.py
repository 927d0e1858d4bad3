"""Tests that the daemons' user can read what gale-ctl writes for it, and that other users cannot read secrets."""

import os
import pwd
import re
import subprocess
import tempfile
from pathlib import Path

import pytest

import gale
from gale.cli.setup import files, permissions, unit
from gale.cli.setup.files import LB, allow_founding
from gale.cli.subcommands import tls
from tests.support.ctl import Ctl

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
DAEMON, STRANGER = "daemon", "nobody"


@pytest.fixture(params=[0o000, 0o077])
def root(request, monkeypatch):
    """Provide a machine with systemd, on which root has a loose or a strict umask."""
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:  # Other users cannot enter pytest's folders.
        Path(folder).chmod(0o755)
        monkeypatch.setattr(permissions, "USER", DAEMON)
        monkeypatch.setattr(unit, "has_systemd", lambda: True)
        monkeypatch.setattr(files, "ETC", Path(folder, "etc"))
        monkeypatch.setattr(tls, "DIRECTORY", Path(folder, "etc/tls"))
        before = os.umask(request.param)
        yield Path(folder)
        os.umask(before)


def allowed(path, access="-r"):
    """Ask the kernel which of the two users have this access to a file."""
    return [
        user.pw_name
        for user in map(pwd.getpwnam, (DAEMON, STRANGER))
        if not subprocess.call(["test", access, path], user=user.pw_uid, group=user.pw_gid, extra_groups=[])
    ]


def test_the_daemon_reads_its_state_also_in_a_folder_that_it_had_before(root):
    for _ in range(2):
        allow_founding(root / "state", b"backup")
        Ctl()(f"wireguard key --file {root}/state/wireguard.key")
        for name in ("start.backup", "founder", "wireguard.key"):
            assert allowed(root / "state" / name) == [DAEMON]
            (root / "state" / name).unlink()


def test_the_daemon_can_renew_its_certificate_but_cannot_change_its_settings(root):
    for path in (LB.config, LB.key, LB.cert, LB.ca_key):
        LB.write(path, b"text")
        assert allowed(path) == [DAEMON]
    assert (allowed(LB.directory, "-w"), allowed(LB.config, "-w")) == ([DAEMON], [])


def test_files_that_were_copied_back_get_the_right_permissions(root):
    LB.directory.mkdir(parents=True)
    LB.ca_key.write_text("saved")
    LB.write(LB.ca_key, b"other")
    assert (LB.ca_key.read_text(), allowed(LB.ca_key), LB.ca_key.stat().st_mode & 0o777) == ("saved", [DAEMON], 0o600)


def test_a_link_in_the_daemons_folder_gives_it_no_other_file(root):
    LB.write(LB.ca, b"text")
    (root / "secret").touch(0o600)
    LB.key.symlink_to(root / "secret")
    LB.write(LB.key, b"text")
    assert allowed(root / "secret") == []


def test_of_the_keys_that_are_issued_in_place_the_daemon_reads_only_those_of_machines(root):
    LB.write(LB.config, b"text")
    for command in ("init", "issue node web-1", "issue operator anna"):
        Ctl()(f"tls {command} --directory {tls.DIRECTORY}")
    assert [allowed(tls.DIRECTORY / f"{name}.key") for name in ("web-1", "anna", "ca")] == [[DAEMON], [], []]


def test_no_command_chooses_permissions_by_itself():
    """A backup is for the operator, and a unit is for systemd."""
    writes = re.compile(r"(write_durably|write_text|write_bytes|chown|chmod)\(")
    writers = {path.name for path in Path(gale.__file__).parent.glob("cli/**/*.py") if writes.search(path.read_text())}
    assert writers == {"permissions.py", "backup.py", "unit.py"}
