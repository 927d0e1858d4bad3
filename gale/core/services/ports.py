"""Ranges of ports, as text such as "443" or "10000-10100"."""

import re
from collections.abc import Iterable

PORT_MAX = 65_535


def span(text: str) -> range:
    """The ports of a range. Raises ValueError."""
    match = re.fullmatch(r"([0-9]{1,5})(?:-([0-9]{1,5}))?", text)
    if match is None:
        raise ValueError('not a port or a range of ports; write e.g. 443 or "10000-10100"')
    ports = range(int(match[1]), int(match[2] or match[1]) + 1)
    if not ports or ports[0] < 1 or ports[-1] > PORT_MAX:
        raise ValueError(f"a range goes upwards, from 1 to {PORT_MAX}")
    return ports


def ranges(ports: Iterable[int]) -> tuple[str, ...]:
    """The shortest list of ranges with these ports, in their order."""
    found: list[list[int]] = []
    for port in sorted(set(ports)):
        if found and found[-1][1] == port - 1:
            found[-1][1] = port
        else:
            found.append([port, port])
    return tuple(str(first) if first == last else f"{first}-{last}" for first, last in found)


def port_range(value: object) -> str:
    """Reads a key (keys.py)."""
    ports = span(str(value) if isinstance(value, int | str) else "")
    return str(ports[0]) if len(ports) == 1 else f"{ports[0]}-{ports[-1]}"
