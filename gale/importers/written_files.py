"""Finds the files that keepalived's scripts write, and says how to allow that in the sandbox of gale-lb.service."""

import re
from collections.abc import Iterable
from posixpath import dirname, normpath

from gale.importers.machine import Machine
from gale.importers.model import Effect, Note, Notifier, PlanNotes, Tracker
from gale.importers.scripts import source_of

_WRITE = re.compile(
    r"(?:>|\b(?:tee|flock|(touch|rm|mkdir|(?:mv|cp|ln|sed -i) [^&|<>]*))(?: +[-\d]\S*)* ) *(/[^\s;&|<>)]+)"
)
_SPECIAL = re.compile(r"/(home|root|tmp|var/tmp|proc|sys|run/user|(run|var)/lock)/|/[^/]*$|.*[^\w./@+-]")
_ALLOW = "a script writes this file, which needs the commands below"
_MOVE = 'a script cannot change this file as before: see docs/PAIR.md, "Scripts that write files"'
_COMMANDS = """to let the scripts write their files, run this on every load balancer, and restart gale-lb if it runs:
  printf 'f %s - gale gale\\n' {} | sudo tee /etc/tmpfiles.d/gale-scripts.conf
  sudo systemd-tmpfiles --create gale-scripts.conf
  sudo mkdir -p /etc/systemd/system/gale-lb.service.d
  printf '[Service]\\nReadWritePaths=-{}\\n' | sudo tee /etc/systemd/system/gale-lb.service.d/scripts.conf
  sudo systemctl daemon-reload
"""


def note_written_files(script: Tracker | Notifier, machine: Machine, notes: PlanNotes) -> None:
    """Note each file. Owning it is enough for writing to it, but not for creating, replacing or removing it."""
    start = max((index for index, word in enumerate(script.words) if machine.program(word)), default=0)
    values = {str(number): word for number, word in enumerate(script.words[start:])}
    files: dict[str, str] = {}
    for written in re.split(r"[\n;]", re.sub("[\"']", "", source_of(script.words, machine))):
        line = re.sub(r"\$(?:\{(\w+)\}|(\w+))", lambda use: values.get(use[1] or use[2], use[0]), written)
        values.update(re.findall(r"\b(\w+)=(\S{1,255})", line))
        for tool, name in _WRITE.findall(line):
            path = re.sub("^/var/run/", "/run/", normpath(name))
            files[path] = _MOVE if tool or _SPECIAL.match(path) else files.get(path, _ALLOW)
    for path, advice in files.items():
        if not path.startswith(("/dev/", "/proc/self/", "/var/lib/gale/")):
            notes.add(script.file, script.line, path, advice, Effect.DIFFERS)


def sandbox_commands(notes: Iterable[Note]) -> str:
    """Return the commands that give the noted files to the user gale at every boot, and open their directories."""
    files = sorted({note.text for note in notes if note.advice == _ALLOW})
    return _COMMANDS.format(" ".join(files), " -".join(sorted(set(map(dirname, files))))) if files else ""
