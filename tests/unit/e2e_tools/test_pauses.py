"""Tests the definition of a pause that all comparisons of products share (e2e/comparison/requests.py)."""

import pytest

from e2e.comparison.requests import Request, longest_pause_s


def request(start_s: float, end_s: float, error: str = "", connection: str = "") -> Request:
    return Request("gale", "web", connection, start_s, end_s, error)


def new_requests(pattern: str) -> list[Request]:
    """Return a new request for each second. "." is answered at once, "-" fails, and a space stands for none."""
    return [request(at_s, at_s, "refused" * (mark == "-")) for at_s, mark in enumerate(pattern) if mark != " "]


@pytest.mark.parametrize(
    ("pattern", "pause_s"), [("", 0), ("....", 0), (".---.-.", 3), ("..    ..", 0), (".--     .", 1), ("-----", 4)]
)
def test_a_pause_lasts_while_a_client_tries_in_vain(pattern: str, pause_s: float) -> None:
    assert longest_pause_s(new_requests(pattern)) == pause_s


def test_a_slow_new_request_pauses_only_until_a_later_one_is_answered() -> None:
    assert longest_pause_s([request(0.5, 3.5), *new_requests("....")]) == 0.5


def test_a_stall_of_the_client_itself_is_no_pause() -> None:
    assert longest_pause_s([request(3, 9), *new_requests("...      ...")]) == 1.5


@pytest.mark.parametrize("error", ["", "reset"])
def test_an_open_connection_pauses_until_its_answer_or_its_reset_whatever_other_clients_get(error: str) -> None:
    others = [request(1, 1, connection="other"), *new_requests("....")]
    assert longest_pause_s([request(0.5, 3.5, error, "slow"), *others]) == 3
