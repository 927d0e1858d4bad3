"""Provides a lab whose load balancers are empty machines."""

from collections.abc import Iterator
from dataclasses import replace

import pytest

from gale_lab.cluster import Lab
from gale_lab.faults import Faults
from tests.support.labs import BARE, lab_prefix


@pytest.fixture
def lab() -> Iterator[Lab]:
    lab = Lab(lab_prefix("gale-pair"))
    lab.down()
    try:
        lab.up(replace(BARE, load_balancers=4))
        lab.kill("lb-0")
        Faults(lab).detach("lb-0")
        yield lab
    finally:
        lab.down()
