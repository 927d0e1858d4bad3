"""Provides running clusters of real replicas."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.raft.trio import Trio, trio


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Trio]:
    async with trio(tmp_path) as three:
        yield three


@pytest.fixture
async def single(tmp_path: Path) -> AsyncIterator[Trio]:
    async with trio(tmp_path, size=1) as one:
        yield one
