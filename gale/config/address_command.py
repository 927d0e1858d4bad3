"""Reads the key `public_interface.address_command`, which names what to run when a floating address comes or goes."""

from dataclasses import dataclass

from gale.core.config.keys import boolean, from_table, key, list_of, string
from gale.core.text.redaction import redact_command

_EXAMPLE = '["/usr/local/bin/move-address"]'


def _words(value: object) -> tuple[str, ...]:
    words = list_of(string)(value) if isinstance(value, list) else ()
    if not words or not words[0]:
        raise ValueError(f"write the program and its arguments as a list, e.g. {_EXAMPLE}; no shell runs it")
    return words


@dataclass(frozen=True, slots=True)
class AddressCommand:
    """An AddressCommand has the words to run for each event. Without words, nothing runs."""

    gained: tuple[str, ...] = key(_words, ())
    lost: tuple[str, ...] = key(_words, ())
    repeat: bool = key(boolean, True)

    def __repr__(self) -> str:
        """Describe the commands without their arguments, which may be secret."""
        events = (("gained", self.gained), ("lost", self.lost))
        text = "; ".join(f"{event}: {' '.join(redact_command(words))}" for event, words in events if words)
        return text if self.repeat else f"{text}; not repeated"


def read_address_command(value: object) -> AddressCommand:
    """Read a list of words for both events, or a table with a list for each. Raises ValueError."""
    if value is None:
        return AddressCommand()
    if not isinstance(value, dict):
        return AddressCommand(_words(value), _words(value))
    if value.keys() <= {"repeat"}:
        raise ValueError(f"name a command for gained, lost or both, e.g. {{ gained = {_EXAMPLE} }}")
    return from_table(AddressCommand, value)
