"""Translates HAProxy's `send` and `expect` rules, and its built-in protocol checks, into the steps of gale's checks."""

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from gale.core.config import check_protocols
from gale.core.config.check_steps import STEPS_MAX, Step
from gale.core.config.keys import to_table
from gale.importers.checks import from_pcre, make_step

PROTOCOL_OPTIONS = ("redis-check", "mysql-check", "pgsql-check", "smtpchk", "ssl-hello-chk", "ldap-check")
# These arguments of `expect` only change what HAProxy logs.
_FOR_THE_LOG = ("comment", "error-status", "tout-status", "on-success", "on-error", "status-code")
# This is a ClientHello of TLS 1.2 with three cipher suites. An alert is as good an answer as a ServerHello.
_TLS_HELLO = Step(
    send_hex=f"16030100310100002d0303{'00' * 32}000006c02fc02b002f0100",
    until="(?s)^.{5}",
    expect_regex=r"^[\x15\x16]",
    error="not a TLS record",
)
# This is an anonymous bind of LDAPv3, whose response must have the result code 0 (RFC 4511). A length takes one byte in
# OpenLDAP's response, and five in that of Active Directory.
_BER_LENGTH = r"(?:[\x00-\x7f]|[\x81-\x84].{1,4})"
_LDAP_BIND = Step(
    send_hex="300c020101600702010304008000",
    until=r"(?s)^[^\x30]|\x0a\x01.",
    expect_regex=rf"(?s)^\x30{_BER_LENGTH}\x02\x01\x01\x61{_BER_LENGTH}\x0a\x01\x00",
    error="the anonymous LDAP bind has failed",
)
_LDAP_UNBIND = Step(send_hex="30050201024200")  # Without it, the server logs every check as a lost connection.
_USUAL_REDIS = re.compile(
    r"(?:>(?i:AUTH) (?:(?P<user>[^\s\"']+) )?(?P<password>[^\s\"']+)\r\n\0<\+OK\0)?>(?i:PING)\r\n\0<\+PONG\0"
    r"(?:>(?i:INFO replication)\r\n\0<role:(?P<role>master|slave)\0)?(?:>(?i:QUIT)\r\n\0(?:<\+OK\0)?)?"
)


class ExpectRule(NamedTuple):
    """An ExpectRule holds the arguments of `http-check expect` or `tcp-check expect`."""

    kind: str = ""  # such as "status" or "rstring"; it is empty if gale does not understand the arguments
    value: str = ""
    invert: bool = False
    min_recv: int = -1  # HAProxy decides as soon as it has this many bytes. With -1 it waits for a match.


def read_expect(arguments: Sequence[str]) -> ExpectRule:
    rule = ExpectRule()
    words = iter(arguments)
    for word in words:
        if word == "!":
            rule = rule._replace(invert=not rule.invert)
            continue
        value = next(words, "")
        if word == "min-recv" and re.fullmatch(r"-1|[0-9]{1,9}", value):
            rule = rule._replace(min_recv=int(value))
        elif word in _FOR_THE_LOG or (word == "ok-status" and value.upper() != "L7OKC"):
            continue
        elif rule.kind or word in ("min-recv", "ok-status"):
            return ExpectRule()
        else:
            rule = rule._replace(kind=word, value=value)
    return rule


def expect_step(rule: ExpectRule) -> Step | None:
    """Return the step for a rule that tests the content of an answer, or None if gale cannot do the same."""
    keys = {"string": "expect", "binary": "expect_hex", "rstring": "expect_regex"}
    key = keys.get(_without_format(rule.kind, rule.value))
    if key is None or not _is_unambiguous(rule.value):
        return None
    value = from_pcre(rule.value) if key == "expect_regex" else rule.value
    if rule.min_recv < 0:
        return make_step({key: value, "invert": rule.invert})
    # HAProxy also waits until it has as many bytes as a fixed pattern.
    length = {"expect": len(value.encode()), "expect_hex": len(value) // 2}.get(key, 1)
    return make_step({key: value, "invert": rule.invert, "until": f"(?s)^.{{{max(length, rule.min_recv)}}}"})


def send_step(words: Sequence[str]) -> Step | None:
    """Return the step for `tcp-check send DATA` and its variants, or None if gale cannot do the same."""
    kind, data, *rest = *words, ""
    key = {"send": "send", "send-binary": "send_hex"}.get(_without_format(kind, data))
    if key is None or not _is_unambiguous(data) or (rest and rest[0] not in ("", "comment")):
        return None
    return make_step({key: data})


def _without_format(kind: str, value: str) -> str:
    """Return "send" for "send-lf" and so on, if the value has no variables of a log format."""
    return kind if "%" in value else kind.removesuffix("-lf")


def _is_unambiguous(text: str) -> bool:
    r"""Return whether the bytes of a word are certain. The escape \xe9 and a letter look alike by now."""
    return re.search("[\x80-\xff]", text) is None


def add_step(steps: list[Step], step: Step | None) -> bool:
    """Append a step, or join it with the `send` before it. Return False for None, and if there are too many."""
    if step and step.expects and steps and not steps[-1].expects:
        steps[-1] = replace(step, send=steps[-1].send, send_hex=steps[-1].send_hex)
    elif step and len(steps) < STEPS_MAX:
        steps.append(step)
    else:
        return False
    return True


def keys_of_steps(steps: Sequence[Step]) -> dict[str, object]:
    """Return a check's keys for these steps.

    The usual dialogue with Redis becomes the ready-made check, which names a wrong role instead of waiting for the
    timeout.
    """
    is_plain = all(step == Step(send=step.send, expect=step.expect) for step in steps)
    script = "".join(f">{step.send}\0" + (step.expect and f"<{step.expect}\0") for step in steps)
    if is_plain and (redis := _USUAL_REDIS.fullmatch(script)):
        role = "replica" if redis["role"] == "slave" else redis["role"]
        return {"protocol": "redis", "role": role, "user": redis["user"], "password": redis["password"]}
    return {"steps": [to_table(step) for step in steps]}


def keys_of_option(kind: str, arguments: Sequence[str]) -> dict[str, object] | None:
    """Return a check's keys for one of PROTOCOL_OPTIONS, or None if gale does not know its arguments."""
    match kind, *arguments:
        case ["redis-check"]:
            return {"protocol": "redis"}
        case ["mysql-check"]:
            return {"protocol": "mysql"}
        case ["mysql-check", "user", user] | ["mysql-check", "user", user, "post-41" | "pre-41"]:
            return {"protocol": "mysql", "user": user}
        case ["pgsql-check", "user", user]:
            return {"protocol": "postgresql", "user": user}
        case ["smtpchk", "HELO" | "EHLO" as command, domain]:
            return keys_of_steps(check_protocols.smtp(f"{command} {domain}"))
        case ["smtpchk", *_]:  # HAProxy ignores other arguments.
            return {"protocol": "smtp"}
        case ["ssl-hello-chk"]:
            return keys_of_steps([_TLS_HELLO])
        case ["ldap-check"]:
            return keys_of_steps([_LDAP_BIND, _LDAP_UNBIND])
    return None
