"""Runs the command of gale-bpf.service on a BPF file system of its own. The user daemon stands in for gale."""

import re
import subprocess
from pathlib import Path

import pytest

UNIT = Path(__file__).parents[2] / "systemd" / "gale-bpf.service"


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("1700 root", "1710 daemon"),
        ("1710 daemon", "1710 daemon"),
        ("1777 root", "1777 daemon"),
        ("1750 adm", "1751 adm"),
    ],
)
def test_only_the_rights_that_the_daemons_lack_are_added(before: str, after: str) -> None:
    (command,) = re.findall(r"(?m)^ExecStart=/bin/sh -ec '(.*)'$", UNIT.read_text())
    command = command.replace("$$", "$").replace("%%", "%").replace("gale", "daemon")
    mode, group = before.split()
    script = (
        f"mount -t bpf -o mode={mode} bpf /sys/fs/bpf; chgrp {group} /sys/fs/bpf; {command};"
        " setpriv --reuid daemon --regid daemon --clear-groups mkdir /sys/fs/bpf/daemon/eth0;"
        " stat -c '%a %G' /sys/fs/bpf"
    )
    assert subprocess.check_output(["unshare", "--mount", "sh", "-ec", script], text=True).strip() == after
