"""Checks the comparison of requirements with the machine, on a folder that stands in for /proc/sys."""

from pathlib import Path

import pytest

from gale.errors import GaleError, HostError
from gale.linux.host import sysctls
from gale.linux.host.interfaces import ClsactQdisc, IngressFilter
from gale.linux.host.plan import MemoryUndoLog, plan_changes
from gale.linux.host.reconcile import BestEffort, HostState, apply_missing, apply_recorded, reconcile
from gale.linux.host.routing import LoopbackAddress
from gale.linux.host.sysctls import Sysctl, SysctlChange, read_sysctl


@pytest.fixture(autouse=True)
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(sysctls, "SYSCTL_ROOT", tmp_path)
    for name in ("a", "b"):
        (tmp_path / name).write_text("0")
    return tmp_path


@pytest.fixture
def undo_log() -> MemoryUndoLog:
    return MemoryUndoLog()


@pytest.fixture
def a_is_read_only(monkeypatch: pytest.MonkeyPatch) -> None:
    write = SysctlChange.apply

    def refuse_a(change: SysctlChange) -> None:
        if change.name == "a":
            raise HostError("a is read-only")
        write(change)

    monkeypatch.setattr(SysctlChange, "apply", refuse_a)


def test_changes_are_applied_by_stage_and_reverted_in_the_opposite_order() -> None:
    in_order = (SysctlChange("a", 1, 0), ClsactQdisc("eth0"), IngressFilter("eth0", "f"), LoopbackAddress("192.0.2.1"))
    assert plan_changes(reversed(in_order), (), needed=()).apply == in_order
    assert plan_changes((), in_order, needed=()).revert == in_order[::-1]


def test_start_repair_and_cleanup_are_the_same_comparison(root: Path, undo_log: MemoryUndoLog) -> None:
    required = [Sysctl("a", 1), Sysctl("b", 2)]
    assert len(reconcile(required, HostState(undo_log))) == 2
    assert reconcile(required, HostState(undo_log)) == []
    (root / "a").write_text("0")
    assert reconcile(required, HostState(undo_log)) == [SysctlChange("a", 1, before=0)]
    reconcile((), HostState(undo_log))
    assert (read_sysctl("a"), read_sysctl("b"), undo_log.read()) == (0, 0, ())


def test_an_equivalent_or_absent_sysctl_is_neither_changed_nor_recorded(undo_log: MemoryUndoLog) -> None:
    assert reconcile([Sysctl("a", 1, equivalent=(0,)), Sysctl("absent", 1)], HostState(undo_log)) == []
    assert undo_log.read() == ()


def test_a_value_that_the_operator_has_changed_is_not_restored(root: Path, undo_log: MemoryUndoLog) -> None:
    reconcile([Sysctl("a", 1)], HostState(undo_log))
    (root / "a").write_text("7")
    reconcile((), HostState(undo_log))
    assert (read_sysctl("a"), undo_log.read()) == (7, ())


def test_apply_missing_reverts_nothing(undo_log: MemoryUndoLog) -> None:
    reconcile([Sysctl("a", 1)], HostState(undo_log))
    apply_missing([Sysctl("b", 1)], HostState(undo_log))
    assert (read_sysctl("a"), read_sysctl("b")) == (1, 1)


def test_a_change_is_recorded_before_it_is_made(undo_log: MemoryUndoLog) -> None:
    change = SysctlChange("a", 1, before=0)
    seen = []
    apply_recorded(change, None, undo_log, lambda: seen.extend(undo_log.read()))
    assert seen == [change]


@pytest.mark.usefixtures("a_is_read_only")
def test_a_failure_stops_the_later_changes_and_leaves_no_record(undo_log: MemoryUndoLog) -> None:
    with pytest.raises(HostError, match="read-only"):
        reconcile([Sysctl("a", 1), Sysctl("b", 1)], HostState(undo_log))
    assert (read_sysctl("b"), undo_log.read()) == (0, ())


@pytest.mark.usefixtures("a_is_read_only")
def test_the_failure_of_a_best_effort_requirement_is_only_reported() -> None:
    errors: list[GaleError] = []
    applied = reconcile([BestEffort(Sysctl("a", 1), errors.append), Sysctl("b", 1)], HostState(MemoryUndoLog()))
    assert [str(error) for error in errors] == ["a is read-only"]
    assert applied == [SysctlChange("b", 1, before=0)]
