"""Starts gale-lb or gale-node under systemd. It first installs the unit and its user, unless a package has done so."""

import pwd
import shlex
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import gale
from gale.cli.preflight import HIDDEN, USER
from gale.cli.progress import progress
from gale.errors import HostError
from gale.installed.installation import UNIT_FOLDERS, has_unit, installation
from gale.installed.installation import has_systemd as has_systemd
from gale.runtime.files import write_durably

_PACKAGED = Path(gale.__file__).with_name("units")
UNITS = _PACKAGED if _PACKAGED.is_dir() else _PACKAGED.parents[1] / "systemd"
"""This directory has the units. setup.py copies them into the package, and a clone has them beside it."""


def start_command(role: str) -> str:
    """Return the command that starts the daemon without systemd. `role` is "lb" or "node"."""
    script = Path(sys.argv[0]).absolute().with_name(f"gale-{role}")
    return shlex.join([str(script)] if script.exists() else [sys.executable, "-m", f"gale.cli.{role}"])


def install(role: str) -> None:
    """Create the user and the units that the daemon needs. Those that exist are kept. Raises HostError."""
    try:
        pwd.getpwnam(USER)
    except KeyError:
        _run("useradd", "--system", "--user-group", "--home-dir=/var/lib/gale", "--shell=/usr/sbin/nologin", USER)
    for name in ("gale-bpf.service", *(unit.name for unit in UNITS.glob(f"gale-{role}*.service"))):
        if not any(Path(folder, name).exists() for folder in UNIT_FOLDERS):
            path = Path(UNIT_FOLDERS[0], name)
            try:
                text = for_this_installation((UNITS / name).read_text(), role)
                write_durably(path, text.encode(), 0o644, replace=False)
            except OSError as error:
                raise HostError(f"{path}: cannot be installed: {error}") from error
            _run("systemctl", "daemon-reload")
    installation.cache_clear()


def for_this_installation(unit: str, role: str) -> str:
    """Adapt the package's unit to the place where gale is installed, such as a virtual environment of pipx.

    The unit hides home directories. If gale or its Python is in one, only their own directories are made visible.
    """
    unit = unit.replace(f"/usr/bin/gale-{role} ", f"{_quoted(sys.executable)} -I -m gale.cli.{role} ")
    package = Path(gale.__file__).parent
    needed = {Path(sys.prefix), Path(sys.base_prefix), package.parent}
    interpreter = Path(sys.executable)
    while interpreter.is_symlink():  # uv reaches its Python through a link to a directory.
        interpreter = interpreter.parent / interpreter.readlink()
        needed.add(interpreter.parent.parent)
    hidden = sorted(path for path in needed if any(path.is_relative_to(folder) for folder in HIDDEN))
    outermost = [path for path in hidden if not any(parent in hidden for parent in path.parents)]
    if not outermost:
        return unit
    visible = " ".join(_quoted(str(path)) for path in outermost)
    # ProtectHome=tmpfs hides the same directories, but the systemd of Debian 13 then lets only root enter /root.
    empty_homes = "TemporaryFileSystem=/home:ro /root:ro /run/user:ro"
    return unit.replace("ProtectHome=yes\n", f"{empty_homes}\nBindReadOnlyPaths={visible}\n")


def is_agent_running() -> bool:
    """Return whether a gale-node runs in this network namespace. It holds a lock only in the modes l2 and l3."""
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            words = (process / "cmdline").read_bytes().split(b"\0")
            is_agent = words[0].endswith(b"gale-node") or (
                b"python" in words[0] and any(word.endswith((b"/gale-node", b"gale.cli.node")) for word in words[1:4])
            )
            if is_agent and (process / "ns/net").samefile("/proc/self/ns/net"):
                return True
    return False


def status_line(role: str) -> str:
    """Return what the daemon has last reported to systemd. Raises HostError."""
    return _run("systemctl", "show", "--property=StatusText", "--value", f"gale-{role}.service").strip()


def start(role: str, restart: bool = False) -> None:
    """Start the daemon now and at every boot. With `restart`, stop a running one first. Raises HostError."""
    try:
        _run("systemctl", "enable", "--quiet", f"gale-{role}.service")
        with progress(f"starting gale-{role}"):
            _run("systemctl", "restart" if restart else "start", f"gale-{role}.service")
    except HostError as error:
        raise HostError(f"gale-{role} is set up, but does not start: see journalctl -u gale-{role}") from error


def stop(role: str) -> None:
    """Stop the daemon, and do not start it at boot any more. Raises HostError."""
    if has_unit(f"gale-{role}"):
        with progress(f"stopping gale-{role}"):
            _run("systemctl", "disable", "--quiet", "--now", f"gale-{role}.service")


def _quoted(path: str) -> str:
    return '"' + path.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%") + '"'


def _run(*command: str) -> str:
    try:
        done = subprocess.run(command, check=False, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    except OSError as error:
        raise HostError(f"{command[0]}: cannot be run: {error.strerror}") from error
    if done.returncode:
        raise HostError(f"{' '.join(command)}: {' '.join(done.stderr.split()) or 'failed'}")
    return done.stdout
