"""Tests which nodes a load balancer without a quorum removes from its maps, and when it restores them."""

from collections import Counter
from dataclasses import replace

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from gale.core.checks.closed_ports import ClosedPorts
from gale.core.checks.failure_detector import FailureDetector
from gale.core.checks.overlay import NoQuorumOverlay
from gale.core.commands import Drain, Missed, Report
from gale.core.state import ClusterState
from gale.core.view import NO_NODE, View
from tests.unit.minority import EVERY_MS, ME, NODES, OTHER, THIRD, TIMEOUT_MS, routing
from tests.unit.strategies import put


class World:
    """A World is one load balancer without a quorum."""

    def __init__(self, state: ClusterState | None = None) -> None:
        self.state = state or routing()
        self.detector, self.overlay = FailureDetector(ME), NoQuorumOverlay()
        self.now_ms = 1_000_000

    def elapse(self, ms: int, sending: str = "abcd", not_serving: str = "") -> "World":
        """Let time pass while the nodes in `sending` send heartbeats, each at its own moment."""
        for _ in range(ms // 50):
            self.now_ms += 50
            for position, info in enumerate(NODES):
                if info.id in sending and (self.now_ms + 200 * position) % EVERY_MS == 0:
                    self.detector.record(info, info.id not in not_serving, self.now_ms)
            self.detector.tick(self.state, self.now_ms)
            self.overlay.update(self.state, self.detector, {}, ClosedPorts(ME), self.now_ms)
        return self

    def removed(self) -> str:
        return "".join(sorted(self.overlay.removed))

    def view(self) -> View:
        return self.overlay.view(self.state)


def test_a_silent_node_is_removed_within_the_timeout_and_its_slots_go_to_the_others() -> None:
    world = World().elapse(5_000)
    assert (world.removed(), world.view()) == ("", world.state.view())
    world.elapse(TIMEOUT_MS + 50, sending="bcd")
    assert world.removed() == "a"
    assert "silent for 3000 ms" in world.overlay.removed["a"]
    before, after = world.state.view(), world.view()
    assert set(after.nodes) == set(before.nodes) - {world.state.nodes["a"].number}
    assert after.generation == before.generation
    assert after.owners("default") == set(after.nodes)


def test_only_a_removed_nodes_slots_move_and_it_gets_them_back() -> None:
    world = World().elapse(5_000)
    gone = [world.state.nodes[name].number for name in "ab"]
    tables = [world.view().slots["default"]]
    for sending in ("bcd", "cd", "acd", "abcd"):
        world.elapse(7_000, sending=sending)
        tables.append(world.view().slots["default"])
    full, without_a, without_ab, with_a, again = (memoryview(table).cast("H") for table in tables)
    assert all(old == new or old == gone[0] for old, new in zip(full, without_a, strict=True))
    assert all(old == new or old == gone[1] for old, new in zip(without_a, without_ab, strict=True))
    assert all(old == new or new == gone[0] for old, new in zip(without_ab, with_a, strict=True))
    assert again == full


def test_a_goodbye_or_not_serving_counts_at_once() -> None:
    world = World().elapse(5_000)
    world.elapse(1_000, not_serving="b")
    assert world.removed() == "b"
    world.detector.goodbye("c")
    world.elapse(50)
    assert world.removed() == "bc"
    assert (world.overlay.removed["b"], world.overlay.removed["c"]) == ("says that it is not serving", "said goodbye")


def test_three_consecutive_heartbeats_restore_a_node() -> None:
    world = World().elapse(5_000).elapse(5_000, sending="bcd")
    world.elapse(2_000)
    assert world.removed() == "a"
    world.elapse(1_000, not_serving="a").elapse(2_000)
    assert world.removed() == "a"  # counted anew
    world.elapse(1_000)
    assert world.removed() == ""


def test_neither_a_broken_own_link_nor_its_repair_removes_a_node() -> None:
    world = World().elapse(5_000)
    for _ in range(40):
        world.elapse(500, sending="")
        assert world.removed() == ""
    world.elapse(2_800, sending="b")
    assert world.removed() == ""  # the others have the whole timeout to come back
    world.elapse(1_300, sending="b")
    assert world.removed() == "acd"


def test_a_node_that_was_removed_before_the_link_broke_stays_removed() -> None:
    world = World().elapse(5_000).elapse(5_000, sending="bcd").elapse(20_000, sending="")
    assert world.removed() == "a"


def test_a_node_missed_earlier_is_removed_but_one_never_seen_is_not() -> None:
    missed, _ = put(routing(), Report(0, ME, (Missed("a"),)))
    assert World(missed).elapse(5_000, sending="bcd").removed() == "a"
    state = routing()
    never = replace(state.nodes["a"], checks={OTHER: 3, THIRD: 3})
    assert World(replace(state, nodes={**state.nodes, "a": never})).elapse(9_000, sending="bcd").removed() == ""


def test_a_node_that_the_log_has_removed_leaves_the_overlay() -> None:
    world = World().elapse(5_000).elapse(5_000, sending="bcd")
    world.state, _ = put(world.state, Report(0, OTHER, (Missed("a"),)))
    world.state, _ = put(world.state, Report(0, ME, (Missed("a"),)))
    world.elapse(50, sending="bcd")
    assert (world.removed(), world.view()) == ("", world.state.view())


def test_a_draining_node_is_removed_too() -> None:
    state, _ = put(routing(), Drain(0, "a", True))
    world = World(state).elapse(5_000).elapse(5_000, sending="bcd")
    assert state.nodes["a"].number in state.view().nodes
    assert state.nodes["a"].number not in world.view().nodes
    assert world.view().slots == state.view().slots


@settings(max_examples=40, suppress_health_check=[HealthCheck.too_slow])
@given(st.lists(st.tuples(st.integers(1, 80), st.sets(st.sampled_from("abcd")), st.sets(st.sampled_from("abcd")))))
def test_an_overlay_only_removes_and_leaves_no_slot_without_its_node(
    phases: list[tuple[int, set[str], set[str]]],
) -> None:
    world = World().elapse(5_000)
    for steps, sending, not_serving in phases:
        world.elapse(50 * steps, "".join(sending), "".join(not_serving))
        committed, view = world.state.view(), world.view()
        assert view.nodes.items() <= committed.nodes.items()
        assert view.owners("default") == set(view.nodes)
        held = Counter(memoryview(view.slots["default"]).cast("H"))
        assert not view.nodes or (NO_NODE not in held and max(held.values()) - min(held.values()) <= 1)
        if not world.removed():
            assert view == committed
