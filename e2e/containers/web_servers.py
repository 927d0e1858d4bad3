"""Starts plain web servers on test machines, and asks them as a client would."""

import subprocess

from e2e.containers.machines import in_network

SERVERS = ("web-1", "web-2", "web-3")
WEB_SERVER = "hostname >/srv/index.html; systemd-run --quiet --unit=web python3 -m http.server 80 --directory /srv"
SERVES_WITHIN_S = 90.0


def asked(text: str) -> "subprocess.CompletedProcess[str]":
    """By a client on the public network."""
    curl = text.replace("curl ", "curl --silent --show-error --fail --max-time 2 ")
    return subprocess.run(in_network("bash", "-ec", curl), check=False, capture_output=True, text=True)


def unanswered(text: str) -> str | None:
    done = asked(text)
    answers = done.stdout.split()
    return None if answers and set(answers) <= set(SERVERS) and not done.returncode else done.stdout + done.stderr
