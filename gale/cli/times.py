"""Parses the points in time that users give to options such as --since."""

import re
from datetime import datetime, time, timedelta

import click

from gale.core.config.keys import duration

TIME_FORMS = '"03:12", "2026-12-26 03:12", "2026-12-26T03:12:00Z", or "2h" for two hours ago'


def parse_time(text: str, now: datetime) -> datetime:
    """Return the moment that `text` names, with a time zone. Raises ValueError if it names none.

    A time without a zone is in this machine's zone, as in journalctl. A time of day without a date means its latest
    occurrence, which may be yesterday. A date alone means its midnight.
    """
    text = text.strip()
    try:
        if text == "now":
            return now
        if ago := re.fullmatch(r"-?(\d+[a-z]+)( ago)?", text):
            return now - timedelta(milliseconds=duration(ago[1]))
        if re.match(r"\d\d?:\d\d", text):
            return _latest(time.fromisoformat(text if text[2] == ":" else f"0{text}"), now)
        if re.match(r"\d{4}-?\d\d-?\d\d($|[T ])", text):
            return datetime.fromisoformat(text).astimezone()
    except (ValueError, OverflowError):
        pass
    raise ValueError(f"{text[:64]!r} is not a time: write {TIME_FORMS}")


def _latest(time_of_day: time, now: datetime) -> datetime:
    """Return the last moment up to `now` at which clocks showed this time."""
    today = now.astimezone(time_of_day.tzinfo).date()
    moment = datetime.combine(today, time_of_day).astimezone()
    return moment if moment <= now else datetime.combine(today - timedelta(days=1), time_of_day).astimezone()


def time_ms(context: click.Context, parameter: click.Parameter, value: str | None) -> int | None:
    """Parse the value of an option into milliseconds since 1970, and at least 0. Return None if it is not given."""
    if value is None:
        return None
    try:
        return max(0, round(parse_time(value, datetime.now().astimezone()).timestamp() * 1_000))
    except ValueError as error:
        raise click.BadParameter(str(error)) from None
