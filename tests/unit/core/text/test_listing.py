"""Pins the wording of shortened lists, because events in the replicated state contain it."""

from gale.core.text.listing import abridged, join_some


def test_a_list_is_shortened_only_beyond_its_limit():
    assert abridged(["a", "b"], 2) == ["a", "b"]
    assert abridged(["a", "b", "c"], 2) == ["a", "b", "and 1 more"]
    assert abridged(["a", "b", "c"], 1, "services") == ["a", "and 2 more services"]


def test_names_are_joined_into_a_phrase():
    assert join_some([]) == "none"
    assert join_some(["a", "b"], 2) == "a, b"
    assert join_some(["a", "b", "c"], 2) == "a, b and 1 more"
    assert join_some(["a", "b", "c"], 2, "; ") == "a; b and 1 more"
