"""Helps tests of listed nodes to read phases, edit the configuration, and run third-party servers."""

import json
import os
import signal
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from gale_lab.cluster import Lab


def status_page(lab: Lab, name: str = "lb-0") -> Any:
    return json.loads(lab.run(name, ["curl", "--silent", "http://127.0.0.1:5556/page.json"]).stdout)


def phases(lab: Lab) -> dict[str, str]:
    return {node["name"]: node["phase"] for node in status_page(lab)["nodes"]}


def mismatch(found: object, wanted: object) -> str | None:
    """Return None if the values are equal, and otherwise a message for `until`."""
    return None if found == wanted else f"{wanted}: it is {found}"


def edit(lab: Lab, change: Callable[[str], str]) -> None:
    """Change the configuration file of lb-0, and make it reload the file."""
    file = lab.store.config("lb-0")
    file.write_text(change(file.read_text()))
    os.kill(lab.running("lb-0")["lb"].pid, signal.SIGHUP)


@contextmanager
def serving(lab: Lab, name: str, command: Sequence[str], log: Path) -> Iterator[None]:
    """Run a server on a machine, in its own PID namespace so that its children end with it."""
    apart = ["unshare", "--pid", "--ipc", "--fork", "--mount-proc", "--kill-child", "sh", "-c", '"$@" & wait', "sh"]
    with (
        log.open("w") as output,
        subprocess.Popen(lab.command(name, [*apart, *command]), stdout=output, stderr=output, cwd="/") as running,
    ):
        try:
            yield
        finally:
            running.kill()
