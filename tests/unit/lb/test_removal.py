"""Tests the file in which a load balancer remembers that it was removed."""

import shutil
from hashlib import sha256
from pathlib import Path

import pytest

from gale.lb.cluster.removal import RECORD, is_recorded

SAMPLES = Path(__file__).parents[1] / "samples"
KEY = sha256(b"sample").hexdigest()


@pytest.mark.parametrize("sample", ["removed-10c1a33e", "removed-format-1"])
def test_the_record_of_each_release_counts_only_for_its_key(sample: str, tmp_path: Path) -> None:
    assert not is_recorded(tmp_path, KEY)
    shutil.copy(SAMPLES / sample, tmp_path / RECORD)
    assert (is_recorded(tmp_path, KEY), is_recorded(tmp_path, "0" * 64)) == (True, False)
