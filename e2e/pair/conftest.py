"""Provides the lab of a pair, and the product in it. That is gale, unless a test parametrizes `pair` indirectly."""

from collections.abc import Iterator

import pytest

from e2e.comparison.gale_cluster import Gale
from e2e.comparison.product import Product
from e2e.pair.site import pair_lab, pair_of
from gale_lab.cluster import Lab


@pytest.fixture
def lab() -> Iterator[Lab]:
    with pair_lab() as lab:
        yield lab


@pytest.fixture
def pair(request: pytest.FixtureRequest, lab: Lab) -> Iterator[Product]:
    with pair_of(getattr(request, "param", Gale), lab) as pair:
        yield pair
