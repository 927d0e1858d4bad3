"""What a test needs of the machine, and is skipped without."""

import shutil

import pytest

from tests.machine import no_namespaces

NAMESPACES = pytest.mark.skipif(bool(no_namespaces()), reason=no_namespaces())
ETHTOOL = pytest.mark.skipif(not shutil.which("ethtool"), reason="needs ethtool")
