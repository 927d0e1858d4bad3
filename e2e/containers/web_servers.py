"""Starts plain web servers on test machines, and asks them as a client would."""

import subprocess
from collections.abc import Collection

from e2e.containers.machines import in_network
from tests.support.waiting import STARTS_WITHIN_S, until

SERVERS = ("web-1", "web-2", "web-3")
WEB_SERVER = "hostname >/srv/index.html; systemd-run --quiet --unit=web python3 -m http.server 80 --directory /srv"
SERVES_WITHIN_S = 90.0


def asked(text: str) -> "subprocess.CompletedProcess[str]":
    """Run commands with curl as a client on the bridges."""
    curl = text.replace("curl ", "curl --silent --show-error --fail --noproxy '*' --max-time 2 ")
    return subprocess.run(in_network("bash", "-ec", curl), check=False, capture_output=True, text=True)


def unanswered(text: str, servers: Collection[str] = SERVERS) -> str | None:
    """Return None if these commands get answers, and only from these servers. Otherwise return what they print."""
    done = asked(text)
    answers = done.stdout.split()
    return None if answers and set(answers) <= set(servers) and not done.returncode else done.stdout + done.stderr


def await_answer(url: str) -> None:
    until(lambda: unanswered(f"curl {url}"), STARTS_WITHIN_S, pause_s=0.2)
