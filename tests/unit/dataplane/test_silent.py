"""Test that the probes of a silent flow stop, so that it can expire."""

from gale.dataplane.flows.probe_numbers import Numbers
from gale.dataplane.flows.silent import PROBES, ProbeCounts


def test_a_flow_is_probed_again_only_after_it_has_carried_data() -> None:
    counts = ProbeCounts()
    for numbers in (Numbers(5, 9), Numbers(6, 9)):
        assert [counts.take(70_000, numbers) for _ in range(PROBES + 300)] == [True] * PROBES + [False] * 300
        assert counts.take(3, numbers)
