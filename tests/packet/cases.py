"""Provide marks that run a test for several IP versions and protocols. Its argument `builder` is a FrameBuilder."""

import pytest

from tests.packet.packets import BUILDERS, builder_id

TCP4, UDP4, TCP6, UDP6 = BUILDERS

every_builder = pytest.mark.parametrize("builder", BUILDERS, ids=builder_id)
every_tcp = pytest.mark.parametrize("builder", [TCP4, TCP6], ids=builder_id)
every_udp = pytest.mark.parametrize("builder", [UDP4, UDP6], ids=builder_id)
