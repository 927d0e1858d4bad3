"""Writes out the ready-made health checks as ordinary steps (check_steps.py)."""

import re
import struct
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from gale.core.config.check_steps import Step
from gale.core.config.keys import string

PROTOCOLS = {"redis": (0, 5), "mysql": (0, 5), "postgresql": (0, 5), "smtp": (0, 5), "dns": (0, 5)}
"""This maps each value of the key `protocol` to the first version of gale that knows it."""
RECORD_TYPES = {"A": 1, "NS": 2, "CNAME": 5, "SOA": 6, "PTR": 12, "MX": 15, "TXT": 16, "AAAA": 28, "SRV": 33}
_DNS_ERRORS = {2: "SERVFAIL", 3: "NXDOMAIN", 5: "REFUSED"}
_MYSQL_ERROR = r"(?s)^.{4}\xff..(?:#.{5})?(.+)"
# MySQL's basic capabilities are LONG_PASSWORD, PROTOCOL_41, SECURE_CONNECTION and PLUGIN_AUTH.
_CLIENT_BASICS, _CLIENT_SSL = 0x88201, 0x800
# These plugins of MariaDB take an empty packet for a broken handshake. The others take it for an empty password.
_NO_PASSWORD = {b"client_ed25519": bytes(64), b"dialog": b"\0"}

ERROR_REPLIES = {"redis": r"(?m)^-[A-Z]", "mysql": r"(?s)^.{4}\xff", "postgresql": "^E", "smtp": r"^[45]\d\d[ -]"}
"""A server that fails its check with such an answer is alive, and may still be working on its open connections."""


@dataclass(frozen=True, slots=True, repr=False)
class ProtocolStep(Step):
    """A ProtocolStep can do a few things that the steps in a configuration cannot."""

    then: Callable[[bytes], tuple[Step, ...]] = lambda _: ()  # It takes the answer, and returns the next steps.
    starts_tls: bool = False  # The TLS handshake follows this step.
    wants_tls: str = ""  # If the answer matches this pattern, the server may accept the same login over TLS.
    may_be_delayed: bool = False  # The server may hold its answer back, because earlier logins have failed.


def redis(role: str, user: str, password: str) -> tuple[Step, ...]:
    """Log in, ask for the role, and send PING. A server that is still loading its data answers PING with an error.

    The role comes first, because a demoted primary also answers PING with an error while it copies the new one's data.
    """
    steps = []
    if password:
        words = [word for word in ("AUTH", user, password) if word]
        command = f"*{len(words)}\r\n" + "".join(f"${len(word.encode())}\r\n{word}\r\n" for word in words)
        steps.append(Step(send=command, until=r"\n", expect_regex=r"^\+OK"))
    if role:
        wanted = "role:master" if role == "master" else "role:slave"
        steps.append(Step(send="INFO replication\r\n", until=r"(^-.*|role:\w+)\r\n", expect=wanted))
    reply = r"(?m)^([-+][A-Z].*)\n" if role else r"\n"  # The rest of the long answer to INFO may come before it.
    return (*steps, Step(send="PING\r\n", until=reply, expect_regex=r"(?m)^\+PONG"))


def mysql(user: str, start_tls: bool, unknown_user: str = "gale") -> tuple[Step, ...]:
    """Read the greeting, log in without a password, and quit. Without `user`, a refused login passes too.

    The greeting alone would be enough to know. But MySQL blocks an address after 100 handshakes that a client has not
    completed, and in mode l4 the clients come from that address too.
    """
    return (
        ProtocolStep(
            until=rf"{_MYSQL_ERROR}|^.{{5}}[^\x00]*\x00.{{15}}|^.{{4}}[^\x0a\xff]",
            expect_regex=r"(?s)^.{3}\x00\x0a",
            then=partial(_mysql_login, user, start_tls, unknown_user),
        ),
    )


def _mysql_login(user: str, start_tls: bool, unknown_user: str, greeting: bytes) -> tuple[Step, ...]:
    """Return the steps that follow the greeting."""
    version, _, rest = greeting[5:].partition(b"\0")
    offers_tls = bool(int.from_bytes(rest[13:15], "little") & _CLIENT_SSL)
    start_tls &= offers_tls
    capabilities = _CLIENT_BASICS | _CLIENT_SSL * start_tls
    head = struct.pack("<IIB23x", capabilities, 1 << 24, 33)  # The character set is utf8.
    login = head + (user or unknown_user).encode() + b"\0\0caching_sha2_password\0"
    # These are the errors 1045 and 1698 (access denied), 1251 and 1524 (no such plugin), and 3159 (TLS is required).
    denied = r"\x15\x04|\xa2\x06|\xe3\x04|\xf4\x05|\x57\x0c"
    # A MariaDB that requires TLS does not say so, and just denies access.
    needs_tls = r"(?s)^.{4}\xff" + (r"\x15\x04|^.{4}\xff\x57\x0c" if b"MariaDB" in version else r"\x57\x0c")

    def exchange(sequence: int, payload: bytes) -> Step:
        return ProtocolStep(
            send_hex=_mysql_packet(sequence, payload),
            until=rf"{_MYSQL_ERROR}|^.{{4}}[^\xff]",
            expect_regex=r"(?s)^.{4}[\x00\xfe]" if user else rf"(?s)^.{{4}}(?:[^\xff]|\xff(?:{denied}))",
            then=after,
            wants_tls=needs_tls if user and offers_tls else "",
            may_be_delayed=True,
        )

    def after(answer: bytes) -> tuple[Step, ...]:
        # The server switches to the user's authentication plugin. For an unknown user, it picks one at random.
        if answer[4] == 0xFE:
            plugin = answer[5:].partition(b"\0")[0]
            return (exchange((answer[3] + 1) % 256, _NO_PASSWORD.get(plugin, b"")),)
        return (Step(send_hex=_mysql_packet(0, b"\x01")),) if answer[4] == 0 else ()  # This is COM_QUIT.

    request_tls = (ProtocolStep(send_hex=_mysql_packet(1, head), starts_tls=True),) if start_tls else ()
    return (*request_tls, exchange(1 + start_tls, login))


def _mysql_packet(sequence: int, payload: bytes) -> str:
    return (len(payload).to_bytes(3, "little") + bytes([sequence]) + payload).hex()


def postgresql(user: str, start_tls: bool) -> tuple[Step, ...]:
    """Start a session, and expect to be let in or asked for a password.

    Without `user`, a refused login passes too, unless the error says that nobody can have a session now.
    """
    startup = b"\0\3\0\0user\0" + (user or "postgres").encode() + b"\0\0"
    message = (len(startup) + 4).to_bytes(4) + startup
    end = r"^[^E]|\x00M([^\x00]*)\x00"
    # Class 53 is a lack of resources, and 57 a start or a shutdown. PgBouncer has only one code for all its errors.
    unavailable = (
        r"(?s)^E.*\x00(?:C5[37]|M(?:no more connections|pgbouncer cannot connect|server login has been failing"
        r"|server shutting down|database (?:[^\x00]* is disabled|does not allow)))"
    )
    request_tls = ProtocolStep(
        send_hex="0000000804d2162f",
        until=end,
        expect_regex="^[SN]",
        then=lambda answer: (ProtocolStep(starts_tls=True),) if answer == b"S" else (),
    )
    return (
        *([request_tls] if start_tls else []),
        Step(send_hex=message.hex(), until=end, expect_regex=unavailable, invert=True),
        ProtocolStep(
            until=end,
            expect_regex=r"(?s)^R\x00\x00" + ("" if user else r"|^E.*\x00C"),
            wants_tls=r"(?s)^E.*(?:no encryption|SSL off|SSL required)",
        ),
    )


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
    is_name = len(name.rstrip(".")) <= 253 and re.fullmatch(r"(?a)\.|[\w-]{1,63}(\.[\w-]{1,63})*\.?", name)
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
