"""Checks when the data plane manager asks its callers to wait for new programs."""

from gale.dataplane.replacing.state import Backlog, Phase, ReplacementState


def test_a_change_of_the_machine_does_not_hide_a_pending_change_of_the_services() -> None:
    state = ReplacementState().behind(Backlog.SERVICES).behind(Backlog.MACHINE)
    assert state.backlog is Backlog.SERVICES
    assert state.caught_up().backlog is Backlog.NONE


def test_the_first_attachment_waits_until_the_programs_match_the_log() -> None:
    behind = ReplacementState().behind(Backlog.SERVICES)
    assert behind.is_loading(is_attached=False)
    assert behind.confirmed().entering(Phase.PREPARING).is_loading(is_attached=False)
    assert not behind.confirmed().is_loading(is_attached=False)
    assert not behind.caught_up().is_loading(is_attached=False)


def test_attached_programs_are_only_loading_while_they_are_replaced_for_services() -> None:
    attached = ReplacementState().confirmed()
    assert not attached.behind(Backlog.SERVICES).is_loading(is_attached=True)
    assert not attached.behind(Backlog.MACHINE).entering(Phase.LOADING).is_loading(is_attached=True)
    assert attached.behind(Backlog.SERVICES).entering(Phase.LOADING).is_loading(is_attached=True)


def test_listeners_can_change_while_the_programs_are_compiled() -> None:
    frozen = [phase for phase in Phase if ReplacementState(phase).listeners_are_frozen]
    assert frozen == [Phase.LOADING, Phase.SWAPPING]
