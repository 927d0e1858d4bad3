"""Reads the health checks of haproxy.cfg: `option httpchk` and similar options, `http-check` and `tcp-check`."""

import re
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from gale.core.config.check import Check
from gale.core.config.check_steps import STEPS_MAX, Step, write_body
from gale.importers import haproxy_steps
from gale.importers.addresses import milliseconds, number
from gale.importers.checks import WEAKER_CHECK, Timing, make_check
from gale.importers.haproxy_lines import Line
from gale.importers.model import Effect, Ledger, spans

_KEPT = ("httpchk", "tcp-check", *haproxy_steps.PROTOCOL_OPTIONS)
_PROTOCOLS = ("spop-check", "external-check")
_INTER_MS, _RISE, _FALL = 2_000, 2, 3  # These are the defaults of HAProxy.
_STATUSES = range(200, 600)
# Only regular expressions that are sure to be quick are evaluated: alternatives of digits and character classes.
_STATUS_PATTERN = re.compile(r"([\d.^$|()]|\[[\d,|-]+\]|\\d|\{[23]\}){1,24}")


def is_rule(words: tuple[str, ...]) -> bool:
    """Return whether a line defines what a health check does."""
    match words:
        case ("http-check", "disable-on-404" | "send-state"):
            return False
        case ("http-check" | "tcp-check", *_):
            return True
    return len(words) > 1 and words[0] == "option" and words[1] in (*_KEPT, *_PROTOCOLS)


def timing_of(options: Mapping[str, str], timeout: str = "") -> Timing:
    """Read the timing from a server's options. `timeout` is that of `timeout check`, and defaults to `inter`."""
    interval_ms = milliseconds(options.get("inter", "")) or _INTER_MS
    rise = number(options.get("rise", ""), _RISE)
    fall = number(options.get("fall", ""), _FALL)
    return Timing(milliseconds(timeout) or interval_ms, interval_ms, rise, fall)


@dataclass(slots=True)
class CheckRules:
    """CheckRules describes the first connection or request of a section's health check. Lines beyond get a note."""

    kind: str = ""  # This is the word after `option`.
    method: str = "OPTIONS"
    path: str = "/"
    headers: dict[str, str] = field(default_factory=dict)
    statuses: frozenset[int] | None = None
    connect: dict[str, str] | None = None
    sent: bool = False
    ended: bool = False  # This is set once a second request or connection has started, or data could not be sent.
    steps: list[Step] = field(default_factory=list)  # the rules of `tcp-check`, or the tests of an HTTP body
    protocol_keys: dict[str, object] = field(default_factory=dict)  # gale's keys for an option such as `redis-check`
    incomplete: str = ""  # This names a rule that was left out, and may be the one that finds a primary.

    def with_lines(self, ledger: Ledger, lines: Iterable[Line]) -> "CheckRules":
        """Return the rules of a section that inherits these. If it has its own rules, it inherits only the kind."""
        own = [line for line in lines if is_rule(line.words)]
        if not own:
            return self
        rules = CheckRules(self.kind, protocol_keys=self.protocol_keys)
        for line in sorted(own, key=lambda line: line.words[0] != "option"):
            family = {"httpchk": "http-check", "tcp-check": "tcp-check"}.get(rules.kind)
            if line.words[0] not in ("option", family):
                ledger.note(line.number, line.words[0], "HAProxy ignores it without its option", Effect.NOTHING)
            elif not rules._take(line.words):
                if line.words[1:2] == ("expect",):
                    rules.incomplete = "an expect rule"
                ledger.note(
                    line.number, " ".join(line.words[:2]), WEAKER_CHECK, Effect.DIFFERS
                )  # the rest may be a password
        return rules

    def _take(self, words: tuple[str, ...]) -> bool:
        """Apply one line, and return whether gale can do everything that it asks for."""
        match words:
            case ("option", kind, *arguments):
                self.kind = kind
                keys = haproxy_steps.keys_of_option(kind, arguments)
                self.protocol_keys = keys or {}
                return self._request_line(arguments) if kind == "httpchk" else kind == "tcp-check" or bool(keys)
            case (_, "comment", *_):
                return True
            case ("http-check", "send", *_) if self.sent:
                self.ended = True
            case (_, "connect", *_) if self.sent or self.steps or self.ended or self.connect is not None:
                self.ended = True
            case (_, "connect", *arguments):
                return self._connect(deque(arguments))
            case ("http-check", "send", *arguments) if not self.ended:
                return self._send(deque(arguments))
            case ("http-check", "expect", *arguments) if not self.ended:
                return self._expect(haproxy_steps.read_expect(arguments))
            case ("tcp-check", "expect", *arguments) if not self.ended:
                step = haproxy_steps.expect_step(haproxy_steps.read_expect(arguments))
                return haproxy_steps.add_step(self.steps, step)
            case ("tcp-check", step_kind, *_) if step_kind.startswith("send") and not self.ended:
                # Without this data, the server would never send what the later rules expect.
                self.ended = not haproxy_steps.add_step(self.steps, haproxy_steps.send_step(words[1:]))
                return not self.ended
        return False

    def _request_line(self, arguments: list[str]) -> bool:
        """Apply the arguments of `option httpchk`: [[method] uri [version [host]]].

        Old files append headers to the version.
        """
        if len(arguments) == 1:
            arguments = ["OPTIONS", *arguments]
        self.method, uri, version, host = (*arguments, *("OPTIONS", "/", "", "")[len(arguments) :])[:4]
        head, _, body = version.partition("\r\n\r\n")
        self.headers = {
            name.title(): value for name, _, value in (header.partition(":") for header in head.splitlines()[1:])
        }
        if host:
            self.headers["Host"] = host
        return self._uri(uri) and not body

    def _uri(self, uri: str) -> bool:
        if absolute := re.fullmatch(r"https?://([^/]+)(.*)", uri):
            self.headers["Host"], uri = absolute[1], absolute[2] or "/"
        self.path = uri if uri.startswith("/") else "/"
        return self.path == uri

    def _connect(self, words: deque[str]) -> bool:
        """Apply the arguments of a `connect` rule, and return whether gale supports all of them."""
        self.connect = {}
        while words:
            word = words.popleft()
            has_value = words and word in ("port", "addr", "sni", "alpn", "proto", "comment")
            self.connect[word] = words.popleft() if has_value else ""
        known = self.connect.keys() <= {"default", "port", "ssl", "sni", "linger", "comment"}
        if "addr" in self.connect or not self.connect.get("port", "1").isdecimal():
            self.incomplete = "a connect rule"
            return False
        return known

    def _send(self, words: deque[str]) -> bool:
        """Apply the arguments of `http-check send`, and return whether gale supports all of them."""
        self.sent = supported = True
        while len(words) > 1:
            word, value = words.popleft(), words.popleft()
            if word == "meth":
                self.method = value
            elif word == "uri" or (word == "uri-lf" and "%" not in value):
                supported &= self._uri(value)
            elif word == "hdr" and words and "%" not in (text := words.popleft()):
                self.headers[value.title()] = text
            elif word not in ("ver", "comment"):
                if word == "uri-lf":
                    self.incomplete = "a computed URI"
                supported = False
        return supported and not words

    def _expect(self, rule: haproxy_steps.ExpectRule) -> bool:
        """Add an `http-check expect` rule to those that must all hold, and return whether it is supported."""
        match rule.kind, rule.value:
            case ["status", text] if re.fullmatch(r"\d{3}([-,]\d{3}){0,64}", text):
                good = {code for part in text.split(",") for code in range(int(part[:3]), int(part[-3:]) + 1)}
            case ["rstatus", text] if _STATUS_PATTERN.fullmatch(text) and "){" not in text and "||" not in text:
                try:
                    good = {code for code in _STATUSES if re.search(text, str(code))}
                except re.error:
                    return False
            case _:
                step = haproxy_steps.expect_step(rule._replace(min_recv=-1))
                if step is None or self.method == "HEAD" or len(self.steps) == STEPS_MAX:
                    return False
                self.steps.append(step)
                good = set(_STATUSES)  # HAProxy tests the status only if a rule says so, or if there is no rule.
                rule = rule._replace(invert=False)
        left = frozenset(code for code in self.statuses or _STATUSES if (code in good) != rule.invert)
        self.statuses = left or self.statuses
        return bool(left)

    def of_server(self, ledger: Ledger, line: int, options: Mapping[str, str], timeout: str, drains: bool) -> Check:
        """Build the check for one server.

        `timeout` is the value of `timeout check`, and `drains` says that `http-check disable-on-404` is set.
        """
        connect = {"default": ""} if self.connect is None else self.connect
        inherited = options if "default" in connect else {}
        port = number(connect.get("port", options.get("port", "")), 0)
        tls = "ssl" in connect or "check-ssl" in inherited
        host = connect.get("sni", inherited.get("check-sni", ""))
        keys: dict[str, object] = {"tcp": port or True}
        if self.kind == "httpchk":
            headers = {name: value.strip() for name, value in self.headers.items() if name != "Connection"}
            if tls and host and headers.get("Host", host) != host:
                ledger.note(line, host, "gale's check also uses its Host header as the TLS name (SNI)", Effect.DIFFERS)
            keys = {"http": self.path, "tls": tls, "port": port, "host": headers.pop("Host", host)}
            keys |= {"method": self.method, "headers": headers, "drain_status": drains and "404"}
            keys["status"] = ",".join(spans(self.statuses or ()))
            keys["body"] = self.steps and write_body(tuple(self.steps))
        else:
            keys = {"tls": port or True, "host": host} if tls else keys
            if self.steps:
                keys |= haproxy_steps.keys_of_steps(self.steps)
            elif not (tls and self.kind == "ssl-hello-chk"):
                keys |= self.protocol_keys
        if tls and (options.get("verify") != "none" or "crt" in options):
            advice = "gale's check verifies no certificate, and presents none"
            ledger.note(line, "TLS of the check", advice, Effect.DIFFERS)
        # `timeout check` begins when the server has accepted the connection, and a bare TCP check is over by then.
        return make_check(ledger, line, keys, timing_of(options, "" if keys.keys() == {"tcp"} else timeout))
