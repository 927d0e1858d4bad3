"""Parses the addresses, ports, numbers and times in other load balancers' configurations."""

import re
import socket
from functools import lru_cache
from ipaddress import IPv6Address, ip_address


@lru_cache(maxsize=1 << 14)
def is_ip(text: str) -> bool:
    try:
        ip_address(text)
    except ValueError:
        return False
    return True


def usual_spelling(host: str) -> str:
    """Rewrite the forms that the C library reads as an address, such as "0", "10.1" or "::ffff:10.0.0.1"."""
    if ":" in host and is_ip(host):
        address = IPv6Address(host)
        return str(address.ipv4_mapped or address)
    try:
        return socket.inet_ntoa(socket.inet_aton(host)) if re.fullmatch(r"[0-9][0-9a-fA-FxX.]*", host) else host
    except OSError:
        return host


def host_and_ports(text: str) -> tuple[str, str]:
    """Split "10.0.0.1:80-90", "[::1]:80", ":80" or "db-1" into the host and the ports. Either may be empty."""
    bracketed = re.fullmatch(r"\[([^]]*)\](?::(.*))?", text)
    if bracketed:
        return bracketed[1], bracketed[2] or ""
    host, colon, ports = text.rpartition(":")
    if not colon or (is_ip(text) and "::" in text and not ports.isdecimal()):
        return text, ""
    return host, ports


def ports(text: str) -> tuple[int, int] | None:
    """Return the first and last port of "80" or "80-90", or None if the text is not a valid port or range."""
    match = re.fullmatch(r"0{0,9}(\d{1,5})(?:-0{0,9}(\d{1,5}))?", text)
    if not match:
        return None
    first, last = int(match[1]), int(match[2] or match[1])
    return (first, last) if 1 <= first <= last <= 65_535 else None


def number(text: str, default: int) -> int:
    return int(text) if re.fullmatch(r"[0-9]{1,18}", text) else default


def milliseconds(text: str, unit_ms: int = 1) -> int:
    """Parse a time such as "30s", "500ms" or "1.5", or return 0. A number without a unit counts in `unit_ms`."""
    match = re.fullmatch(r"(\d{1,10}(?:\.\d{1,9})?)(us|ms|s|m|h|d)?", text)
    of_unit = {"us": 0.001, "ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
    return round(float(match[1]) * of_unit.get(match[2], unit_ms)) if match else 0
