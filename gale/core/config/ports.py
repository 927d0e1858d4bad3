"""Parses and formats ranges of ports, such as "443" or "10000-10100"."""

import re
from collections.abc import Iterable

PORT_MAX = 65_535


def span(text: str) -> range:
    """Return the ports of a range. Raises ValueError."""
    match = re.fullmatch(r"([0-9]{1,5})(?:-([0-9]{1,5}))?", text)
    if match is None:
        raise ValueError('not a port or a range of ports; write e.g. 443 or "10000-10100"')
    ports = range(int(match[1]), int(match[2] or match[1]) + 1)
    if not ports or ports[0] < 1 or ports[-1] > PORT_MAX:
        raise ValueError(f"a range must be ascending, and lie between 1 and {PORT_MAX}")
    return ports


def ranges(ports: Iterable[int]) -> tuple[str, ...]:
    """Return the shortest list of ranges that covers these ports, in ascending order."""
    return merged(range(port, port + 1) for port in sorted(set(ports)))


def merged(spans: Iterable[range]) -> tuple[str, ...]:
    """Return the shortest list of ranges that covers these, which must be ascending and must not overlap."""
    bounds: list[list[int]] = []
    for ports in filter(None, spans):
        if bounds and bounds[-1][1] == ports[0] - 1:
            bounds[-1][1] = ports[-1]
        else:
            bounds.append([ports[0], ports[-1]])
    return tuple(str(first) if first == last else f"{first}-{last}" for first, last in bounds)


def port_range(value: object) -> str:
    """Read a port or a range as the value of a key, and return it in its shortest form."""
    ports = span(str(value) if isinstance(value, int | str) else "")
    return str(ports[0]) if len(ports) == 1 else f"{ports[0]}-{ports[-1]}"
