"""Test that times mean the same at every tick rate of the kernel (CONFIG_HZ), also between load balancers."""

import subprocess
import sys
import time

import pytest

from gale.core.config.service import IDLE_TIMEOUT_MAX_MS
from gale.core.floating.port_shares import udp_port_share
from gale.dataplane.flows.entry_state import idle_timeouts_s
from gale.dataplane.flows.table import idle_seconds
from gale.dataplane.listening.directory import idle_jiffies
from gale.linux.bpf import jiffies
from gale.linux.bpf.headers import BPF_DIRECTORY
from tests.packet.floating import FLOATING, OTHERS, SOURCE, SyncingBalancer, adopt
from tests.packet.packets import FrameBuilder
from tests.support.tick_rate import RATES, tick_rate

UDP4 = FrameBuilder(4, "udp")
ONE_PORT = 2_000
SUBJECTS = (
    "client_routes connection_log cookie_mirror flow_mirror flow_sync flows hellos idle_timeout l4_frames"
    " pinned_connections pinned_sync previous_listener retries snat_ports splice syn_floods udp_replication verdicts"
)
"""The tests of these subjects depend on the programs' clock."""


def test_the_rate_that_gale_finds_is_the_one_at_which_the_kernel_counts() -> None:
    began_s, first = time.monotonic(), jiffies.now()
    time.sleep(shortest_s := 0.3)
    ticks, longest_s = (jiffies.now() - first) % (1 << 32), time.monotonic() - began_s
    assert 0.9 * shortest_s < ticks / jiffies.per_second() < 1.1 * longest_s


@pytest.mark.parametrize("hz", RATES)
def test_the_longest_timeout_is_less_than_half_a_turn_of_the_timestamps(hz: int) -> None:
    with tick_rate(hz):
        longest = idle_jiffies(IDLE_TIMEOUT_MAX_MS // 1_000) + jiffies.ticks(max(idle_timeouts_s().values()))
    assert longest < 1 << 31


@pytest.mark.release
@pytest.mark.parametrize(("holder_hz", "other_hz"), [(100, 1000), (1000, 300), (300, 250)])
def test_a_replicated_flow_keeps_its_idle_time_at_another_rate(holder_hz: int, other_hz: int) -> None:
    with tick_rate(other_hz):
        other = SyncingBalancer(OTHERS)
        other.reset()
        other.sharing.set_cluster(udp_port_share("b", "ab"), False)
    with tick_rate(holder_hz):
        holder = SyncingBalancer(FLOATING)
        holder.reset()
        holder.hold()
        holder.sharing.set_cluster(range(ONE_PORT, ONE_PORT + 1), False)
        holder.public(UDP4.from_client())
        for idle_s in (1.1, 100):
            began_s = time.monotonic()
            assert holder.private(UDP4.from_node(to=SOURCE, dport=ONE_PORT)).verdict == "returned"
            holder.idle(idle_s)
        parts = holder.exported()
    with tick_rate(other_hz):
        assert adopt(other, parts) == [0]
        (copy,) = (word for word in other.returns.words if word)
        assert 99.9 < idle_seconds(copy, jiffies.now()) < 100.1 + time.monotonic() - began_s


@pytest.mark.release("it runs hundreds of tests again")
@pytest.mark.timeout(900)
@pytest.mark.parametrize("hz", [100, 300, 1000])
def test_all_that_depends_on_time_works_at_another_rate(hz: int) -> None:
    files = [f"tests/packet/test_{subject}.py" for subject in SUBJECTS.split()]
    command = [sys.executable, "-m", "pytest", "-q", f"--hz={hz}", "-m", "not release", *files]
    done = subprocess.run(command, cwd=BPF_DIRECTORY.resolve().parent, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-5_000:]
