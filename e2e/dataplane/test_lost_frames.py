"""Tests that operators see the frames that a card loses after gale has forwarded them."""

import json
import re

import pytest

from gale_lab.cluster import Lab
from gale_lab.processes import namespace_command, run_command
from tests.support.connections import web_page
from tests.support.ctl import Ctl
from tests.support.labs import SINGLE
from tests.support.waiting import until

OPTIONS = SINGLE
pytestmark = [pytest.mark.release, pytest.mark.discards]

SENDER = """
import socket, sys, time
client = socket.socket(type=socket.SOCK_DGRAM)
for _ in range(200):
    client.sendto(bytes(1400), (sys.argv[1], int(sys.argv[2])))
    time.sleep(0.015)
"""


def test_every_lost_frame_is_counted_once_and_a_full_queue_changes_nothing(lab: Lab) -> None:
    """A veth treats a frame that is too long for its other end as if its ring were full."""
    lb, ctl = lab.topology.lbs[0], Ctl.of(lab)
    narrow = ["ip", "link", "set", lab.topology.port(lb, "private"), "mtu", "1300"]
    run_command(namespace_command(lab.topology.switch_namespace, narrow))
    lab.run("client", ["python3", "-c", SENDER, lb.public, str(OPTIONS.service("l4").port)]).check_returncode()

    def difference() -> str | None:
        """gale-lb's own large pings are dropped too, so the total has to match that of the kernel."""
        counted = ctl.json("counters")["load_balancers"][0]["lost_frames"]
        (link,) = json.loads(lab.run(lb.name, ["ip", "-json", "-statistics", "link", "show", "private"]).stdout)
        expected = 200, link["stats64"]["tx"]["dropped"]
        is_right = (counted.get("private queue_full"), sum(counted.values())) == expected
        return None if is_right else f"{expected} lost frames, not {counted}"

    status = " ".join(ctl("cluster status --details").split())
    until(difference, 20)
    assert 'gale_lost_frames_total{cause="queue_full",interface="private"} 200' in web_page(lab, "lb-0", "/metrics")
    assert re.search(r"private\s+queue_full\s+200", ctl("counters"))
    assert "frames are lost: private keeps dropping outgoing frames" in status
    assert "private XDP redirect" in status
