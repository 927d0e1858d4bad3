"""Provide marks that skip a test if the machine lacks something that the test needs."""

import pytest

from tests.support.foreign_programs import NO_TCX
from tests.support.machine import no_namespaces

NAMESPACES = pytest.mark.skipif(bool(no_namespaces()), reason=no_namespaces())
TCX = pytest.mark.skipif(NO_TCX, reason="this kernel has no TCX")
