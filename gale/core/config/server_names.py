"""Reads the key `server_names`, and matches a client's TLS server name against it by the rules of the packet path.

A name is either exact, such as "shop.example.com", or a wildcard, such as "*.example.com". A wildcard stands for one or
more labels. An exact name beats every wildcard, and a longer wildcard beats a shorter one.
"""

import re
import unicodedata
from collections.abc import Iterator
from itertools import pairwise

from gale.core.config.keys import InvalidKeyError, list_of, require, string

SERVER_NAMES_MAX = 10_000  # All services together may list this many names.
NAME_ENTRIES_MAX = 65_536  # The kernel needs one entry for each name at each address and port.
NAME_BATCH_SIZE = 50  # This many of the longest names fit into one part of a change.
NAME_LENGTH_MAX = 253
LABEL_LENGTH_MAX = 63
WILDCARD = "*."

_VALID = re.compile(r"(?:\*\.)?(?:[a-z0-9_-]{1,63}\.)*(?![0-9]+\Z)[a-z0-9_-]{1,63}")


def normalised(name: str) -> str:
    """Return an ASCII name in the form in which names are compared: in lower case, and without a trailing dot."""
    return name.lower().removesuffix(".")


def server_name(value: object) -> str:
    """Read one entry of `server_names`, and return it normalised. Raises ValueError."""
    text = string(value)
    name = normalised(text)
    if not (text.isascii() and len(name) <= NAME_LENGTH_MAX and _VALID.fullmatch(name)):
        raise ValueError(_explain_error(text))
    return name


def _explain_error(text: str) -> str:
    name = normalised(text)
    if len(name) > NAME_LENGTH_MAX:
        return f"has {len(name)} characters, and a server name has at most {NAME_LENGTH_MAX}"
    if not text.isascii():
        encoded = ".".join(map(_punycode, unicodedata.normalize("NFC", name).split(".")))
        example = f'"{encoded}"' if text.isprintable() and _VALID.fullmatch(encoded) else 'e.g. "xn--bcher-kva.example"'
        return f"clients send international names in Punycode: write {example}"
    if re.fullmatch(r"[0-9]+(\.[0-9]+){3}|\[?[0-9a-f.]*:[0-9a-f.]*:[0-9a-f.:]*\]?", name):
        return "clients send no server name when they connect to an address: a service without server_names gets them"
    if name == "*":
        return "a service without server_names gets all other names: leave the key out"
    if "*" in name.removeprefix(WILDCARD):
        return 'a wildcard must be the whole first label, as in "*.example.com"'
    if name.startswith(".") and _VALID.fullmatch(name[1:]):
        return f'write "*{name}" for the names below that domain, and "{name[1:]}" for the domain itself'
    if any(len(label) > LABEL_LENGTH_MAX for label in name.split(".")):
        return f"a label, which is the text between two dots, has at most {LABEL_LENGTH_MAX} characters"
    return 'not a server name; write e.g. "shop.example.com" or "*.example.com", without a port'


def _punycode(label: str) -> str:
    return label if label.isascii() else "xn--" + label.encode("punycode").decode()


def read_server_names(value: object) -> tuple[str, ...]:
    """Read the key `server_names`, and return it sorted. An empty list is refused, because it may mean all or none."""
    names = tuple(sorted(list_of(server_name, SERVER_NAMES_MAX)(value)))
    require(names, "", [], "list a name, or remove the key so that the service gets all names that no other one has")
    for name, following in pairwise(names):
        if name == following:
            raise InvalidKeyError("", name, "is there twice: case and a trailing dot make no difference")
    return names


def name_batches(names: tuple[str, ...]) -> Iterator[tuple[str, ...]]:
    return (names[start : start + NAME_BATCH_SIZE] for start in range(0, len(names), NAME_BATCH_SIZE))


def covering_wildcards(name: str) -> Iterator[str]:
    """Yield the wildcards that cover a normalised name or a longer wildcard, beginning with the most specific one."""
    dot = name.find(".", len(WILDCARD) if name.startswith(WILDCARD) else 1)
    while dot >= 0:
        yield "*" + name[dot:]
        dot = name.find(".", dot + 1)


def patterns_for(name: str) -> Iterator[str]:
    """Yield the entries of `server_names` that would match a client's normalised name, beginning with the best one."""
    yield name
    yield from covering_wildcards(name)
