"""Writes out the ready-made health checks as ordinary steps (check_steps.py)."""

import re
import struct

from gale.core.services.check_steps import Step
from gale.core.services.keys import string

PROTOCOLS = ("redis", "mysql", "postgresql", "smtp", "dns")
RECORD_TYPES = {"A": 1, "NS": 2, "CNAME": 5, "SOA": 6, "PTR": 12, "MX": 15, "TXT": 16, "AAAA": 28, "SRV": 33}
_DNS_ERRORS = {2: "SERVFAIL", 3: "NXDOMAIN", 5: "REFUSED"}


def redis(role: str, user: str, password: str) -> tuple[Step, ...]:
    """Log in, send PING, and ask for the role. A server that is still loading its data answers PING with an error."""
    steps = []
    if password:
        words = [word for word in ("AUTH", user, password) if word]
        command = f"*{len(words)}\r\n" + "".join(f"${len(word.encode())}\r\n{word}\r\n" for word in words)
        steps.append(Step(send=command, until=r"\n", expect_regex=r"^\+OK"))
    steps.append(Step(send="PING\r\n", until=r"\n", expect_regex=r"^\+PONG"))
    if role:
        wanted = "role:master" if role == "master" else "role:slave"
        steps.append(Step(send="INFO replication\r\n", until=r"(^-.*|role:\w+)\r\n", expect=wanted))
    return tuple(steps)


def mysql(user: str) -> tuple[Step, ...]:
    """Read the greeting, log in without a password, and quit. Without `user`, a refused login passes too.

    The greeting alone would be enough to know. But MySQL blocks an address after 100 connections that end before the
    login, and in mode l4 the clients come from that address too.
    """
    # The capabilities are LONG_PASSWORD, PROTOCOL_41 and SECURE_CONNECTION, and the character set is utf8.
    login = struct.pack("<IIB23x", 0x8201, 1 << 24, 33) + (user or "gale").encode() + b"\0\0"
    error = r"(?s)^.{4}\xff..(?:#.{5})?(.+)"
    # These are the errors 1045 and 1698 (access denied), 1251 (another kind of login) and 3159 (TLS is required).
    denied = "" if user else r"|\xff(?:\x15\x04|\xa2\x06|\xe3\x04|\x57\x0c)"
    return (
        Step(until=rf"{error}|^.{{40}}", expect_regex=r"(?s)^.{3}\x00\x0a"),
        Step(send_hex=_mysql_packet(1, login), until=rf"{error}|^.{{8}}", expect_regex=rf"(?s)^.{{4}}(?:\x00{denied})"),
        *([Step(send_hex=_mysql_packet(0, b"\x01"))] if user else []),
    )


def _mysql_packet(sequence: int, payload: bytes) -> str:
    return (len(payload).to_bytes(3, "little") + bytes([sequence]) + payload).hex()


def postgresql(user: str) -> tuple[Step, ...]:
    """Start a session, and expect to be let in or asked for a password.

    Without `user`, a refusal by pg_hba.conf (class 28) passes too. A server that starts or stops sends another error.
    """
    startup = b"\0\3\0\0user\0" + (user or "postgres").encode() + b"\0\0"
    denied = "" if user else r"|^E.*\x00C28"
    message = (len(startup) + 4).to_bytes(4) + startup
    return (Step(send_hex=message.hex(), until=r"^[^E]|\x00M([^\x00]*)\x00", expect_regex=rf"(?s)^R\x00\x00{denied}"),)


def smtp(hello: str = "HELO localhost") -> tuple[Step, ...]:
    """Wait for the greeting, say hello, and quit."""
    last_line = r"(?m)^\d{3}(?: .*)?\r?\n"
    return (
        Step(until=last_line, expect_regex=r"^2\d\d"),
        Step(send=f"{hello}\r\n", until=last_line, expect_regex=r"^2\d\d"),
        Step(send="QUIT\r\n"),
    )


def dns_query(value: object) -> str:
    """Read a name with an optional record type, such as "example.com SOA"."""
    name, _, kind = string(value).partition(" ")
    is_name = re.fullmatch(r"(?a)\.|[\w-]{1,63}(\.[\w-]{1,63})*\.?", name) and len(name.rstrip(".")) <= 253
    if not is_name or (kind or "A") not in RECORD_TYPES:
        raise ValueError(f'write a name, and optionally one of {", ".join(RECORD_TYPES)}, e.g. "example.com SOA"')
    return str(value)


def dns(query: str, over_udp: bool) -> tuple[Step, ...]:
    """Send a query that permits recursion, and expect a response with the code NOERROR."""
    name, _, kind = query.partition(" ")
    labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split(".") if label)
    message = struct.pack("!2sHH6x", b"gl", 0x0100, 1) + labels + struct.pack("!xHH", RECORD_TYPES[kind or "A"], 1)
    length = b"" if over_udp else len(message).to_bytes(2)
    start = rf"(?s)^.{{{len(length)}}}"

    def response_with(code: int) -> str:
        flags = "".join(rf"\x{high | code:02x}" for high in range(0, 256, 16))
        return rf"{start}gl[\x80-\x87][{flags}]"

    header = rf"{start}.{{12}}"
    return (
        Step(send_hex=(length + message).hex()),
        *(
            Step(until=header, expect_regex=response_with(code), invert=True, error=error)
            for code, error in _DNS_ERRORS.items()
        ),
        Step(until=header, expect_regex=response_with(0), error="not a successful DNS response"),
    )
