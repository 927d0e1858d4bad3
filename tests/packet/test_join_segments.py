"""Tests the probes with which `gale-ctl cluster join` looks for the holder. The client plays the new machine."""

import time
from contextlib import closing
from dataclasses import replace

import pytest

from gale.cli.setup import probing, segments
from gale.cli.setup.segments import require_segment
from gale.core.config.shared_config import FloatingAddress
from gale.errors import HostError
from tests.packet.live import SETTINGS4, started
from tests.packet.network import Network, namespace

pytestmark = pytest.mark.thorough("it builds a network")

FLOATING = FloatingAddress(("203.0.113.200", "2001:db8:f::200"), ("10.0.0.200",))
"""Its public addresses are in no machine's subnet."""


def test_the_segment_counts_and_not_the_subnet(net: Network, monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(started(net, replace(SETTINGS4, floating=(FLOATING,)))) as dataplane:
        dataplane.floating.serve(0, int(1_000 * (time.monotonic() + 600)))
        with namespace(net.node):
            assert require_segment(FLOATING.source, "eth0", insists=False) == []
        with namespace(net.client):
            for address in FLOATING.public:
                assert require_segment([address], "eth0", insists=False) == []

            monkeypatch.setattr(segments, "ROUNDS", 1)
            monkeypatch.setattr(probing, "PROBE_WAIT_S", 0.05)
            with pytest.raises(HostError, match=r"10\.0\.0\.200 does not answer on eth0, .* other load balancers$"):
                require_segment(FLOATING.source, "eth0", insists=True)
            net.address(net.client, "eth0", ["10.0.0.77"])
            with pytest.raises(HostError, match="or give --interface"):
                require_segment(FLOATING.source, "eth0", insists=False)
            assert len(require_segment(FLOATING.source, "eth0", insists=True)) == 1
