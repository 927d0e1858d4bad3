"""Tests that the release check types every procedure of the guides for operators."""

import re

from e2e.containers.base import ROOT
from e2e.containers.procedures import Procedure, procedures

WITHOUT_CONTAINER_TEST = {
    # CLUSTERS.md
    "Adding a load balancer",
    "Removing a load balancer",
    "Hand-written lists",
    "Changing the list",
    "Issuing certificates yourself",
    "Turning TLS on",
    "Renewing by hand",
    "Replacing the authority",
    "Replacing a machine",  # e2e/test_reloads.py does this in a lab.
    # RECOVERY.md; e2e/test_recovery.py and e2e/test_rebuilding.py type these in a lab.
    "A replica has diverged",
    "A machine was rolled back",
    "Two leaders",
    "Two different logs",
    "A clock was wrong",
}
"""No container test follows these procedures. Give a new procedure a test instead of adding it here."""


def test_every_procedure_is_followed_on_booted_containers() -> None:
    """The container tests themselves require that every block of a procedure is typed."""
    sources = "".join(path.read_text() for path in ROOT.glob("e2e/containers/test_*.py"))
    followed = set(map(Procedure.named, re.findall(r'(?:following|Procedure\.named)\("(.+?)"', sources)))
    assert len(procedures()) > 15
    missing = [procedure.title for procedure in procedures() if procedure not in followed]
    assert sorted(missing) == sorted(WITHOUT_CONTAINER_TEST)
