"""Tests that the release check types every procedure of the guides for operators."""

import re

from e2e.containers.base import ROOT
from e2e.containers.procedures import Procedure, procedures


def test_every_procedure_is_followed_on_booted_containers() -> None:
    """The container tests themselves require that every block of a procedure is typed."""
    sources = "".join(path.read_text() for path in ROOT.glob("e2e/containers/test_*.py"))
    followed = set(map(Procedure.named, re.findall(r'(?:following|Procedure\.named)\("(.+?)"', sources)))
    assert len(procedures()) > 15
    assert not [procedure.title for procedure in procedures() if procedure not in followed]
