"""Tests that the linearizability checker accepts every history that can be explained, and no other."""

import itertools
import random

import pytest

from e2e.faults.history import linearizable
from tests.support.operators import OperatorCall


def call(
    kind: str, began_s: float, ended_s: float, drained: bool | None = None, error: str | None = None
) -> OperatorCall:
    return OperatorCall(0, began_s, ended_s, "10.77.2.10:5555", "node-1", kind, drained, error)


def read(began_s: float, ended_s: float, drained: bool) -> OperatorCall:
    return call("read", began_s, ended_s, drained)


@pytest.mark.parametrize(
    ("history", "explained"),
    [
        ([], True),
        ([call("drain", 0, 1), read(2, 3, True)], True),
        ([call("drain", 0, 1), read(2, 3, False)], False),
        ([call("drain", 0, 3), read(1, 2, False), read(1, 2, True)], True),
        ([call("drain", 0, 1), call("undrain", 0, 1), read(2, 3, True), read(4, 5, True)], True),
        ([call("drain", 0, 1), call("undrain", 0, 1), read(2, 3, True), read(4, 5, False)], False),
        ([call("undrain", 0, 1), call("drain", 2, 3, error="lost"), read(4, 5, False), read(6, 7, True)], True),
        ([call("undrain", 0, 1), read(2, 3, True), call("drain", 4, 5, error="lost")], False),
        (
            # The command with the unknown result took effect once, so it cannot also undo the later command.
            [
                call("undrain", 0, 1),
                call("drain", 2, 3, error="lost"),
                read(4, 5, True),
                call("undrain", 6, 7),
                read(8, 9, True),
            ],
            False,
        ),
        ([call("drain", 0, 1), call("read", 2, 3, error="lost"), read(4, 5, True)], True),
    ],
)
def test_only_linearizable_histories_are_accepted(history: list[OperatorCall], explained: bool) -> None:
    assert linearizable(history, "node-1") == explained


def test_other_nodes_do_not_matter() -> None:
    assert linearizable([call("drain", 0, 1), read(2, 3, False)], "node-2")


@pytest.mark.parametrize("seed", range(100))
def test_the_checker_agrees_with_brute_force(seed: int) -> None:
    rng = random.Random(seed)
    history = []
    for _ in range(6):
        began_s = rng.uniform(0, 10)
        kind = rng.choice(("read", "read", "drain", "undrain"))
        error = "lost" if kind != "read" and rng.random() < 0.3 else None
        drained = rng.random() < 0.5 if kind == "read" else None
        history.append(call(kind, began_s, began_s + rng.uniform(0, 5), drained, error))
    assert linearizable(history, "node-1") == linearizable_by_brute_force(history)


def linearizable_by_brute_force(history: list[OperatorCall]) -> bool:
    sure = [o for o in history if o.error is None]
    lost = [o for o in history if o.error is not None]
    for count in range(len(lost) + 1):
        for chosen in itertools.combinations(lost, count):
            if any(is_valid_sequence(sequence) for sequence in itertools.permutations([*sure, *chosen])):
                return True
    return False


def is_valid_sequence(sequence: tuple[OperatorCall, ...]) -> bool:
    for i, current in enumerate(sequence):
        if any(later.error is None and later.ended_s < current.began_s for later in sequence[i + 1 :]):
            return False
    return any(reads_match(sequence, start) for start in (False, True))


def reads_match(sequence: tuple[OperatorCall, ...], drained: bool) -> bool:
    for current in sequence:
        if current.kind != "read":
            drained = current.kind == "drain"
        elif current.drained != drained:
            return False
    return True
