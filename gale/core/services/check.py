"""Defines a health check's keys and rules, for lb.toml, node.toml, the importers and the log.

gale/net/probe.py runs the checks.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import ClassVar
from urllib.parse import SplitResult, urlsplit

from gale.core.redaction import REDACTED, redact_command, redact_url
from gale.core.services import check_protocols
from gale.core.services.check_steps import Step, read_body, read_steps, short_text, write_body
from gale.core.services.keys import (
    boolean,
    duration,
    key,
    list_of,
    number,
    one_of,
    port_number,
    require,
    string,
    to_table,
)
from gale.core.services.ports import span

ADDRESS = "{address}"  # In URLs and commands, this stands for the node's address.
OWN_PORT = 1 << 16  # This is how `true` is stored in `tcp`, `tls` and `udp`. It stands for the member's port.
KINDS = ("tcp", "tls", "http", "command", "ping", "udp")
SILENT_UDP_INTERVAL_MS = 1_000  # Linux reports a closed UDP port to one sender only this often.
# In every release, gale-node's reason starts with this if its own check has failed.
PROBE_REASON_PREFIX = "the service"

_TOKEN = r"[-!#$%&'*+.^_`|~0-9A-Za-z]{1,64}"  # RFC 9110
_BELONGS_TO = {
    **dict.fromkeys(("port", "method", "headers", "status", "drain_status", "body"), ("http",)),
    **dict.fromkeys(("steps", "protocol"), ("tcp", "tls", "udp")),
    **dict.fromkeys(("host", "verify"), ("http", "tls")),
}
_BELONGS_TO_PROTOCOL = {
    **dict.fromkeys(("role", "password"), ("redis",)),
    "user": ("redis", "mysql", "postgresql"),
    "query": ("dns",),
}
_IN_STEPS = 'write it inside steps, e.g. steps = [{ send = "PING\\r\\n", expect = "+PONG" }], or use body with http'


def _port(value: object) -> int:
    return OWN_PORT if value is True else port_number(value)


def _written_port(port: int) -> int | bool:
    return port == OWN_PORT or port


def _without_password(url: str) -> str:
    return re.sub(r"^(\w+://)[^/]*@", rf"\1{REDACTED}@", url)


def _path_or_url(value: object) -> str:
    text = string(value)
    try:
        url = urlsplit(f"http://node{text}" if text.startswith("/") else text)
        valid = url.scheme in ("http", "https") and (url.hostname or "").encode("idna") and url.port != 0
    except ValueError:
        valid = False
    rule = 'write e.g. "/healthz" or "https://www.example.com:8443/healthz"'
    shown = redact_url(re.sub(r"//.*@", f"//{REDACTED}@", text))
    require(valid and text.isprintable() and " " not in text, "", shown, rule)
    return text


def _command(value: object) -> tuple[str, ...]:
    words = list_of(string)(value)
    if not words or not words[0]:
        raise ValueError('write the program and its arguments, e.g. ["/usr/local/bin/check", "{address}"]')
    return words


def _host(value: object) -> str:
    if not re.fullmatch(r"(?a)([\w-]{1,63}(\.[\w-]{1,63})*\.?|\[[0-9a-fA-F:]+\])(:\d{1,5})?", string(value)):
        raise ValueError('not a host name; write e.g. "www.example.com"')
    return str(value)


def _method(value: object) -> str:
    if not re.fullmatch(_TOKEN, string(value)):
        raise ValueError('not a method; write e.g. "HEAD"')
    return str(value)


def _headers(value: object) -> tuple[str, ...]:
    require(isinstance(value, dict), "", None, 'must be a table, such as { Accept = "text/plain" }')
    assert isinstance(value, dict)
    for name, text in value.items():
        require(re.fullmatch(_TOKEN, name), name, None, "not the name of a header")
        require(isinstance(text, str) and text.isprintable(), name, None, "must be one line of text, in quotes")
        require(name.lower() != "host", name, None, "set it with the key host, outside headers")
        framing = name.lower() == "transfer-encoding" or (name.lower() == "content-length" and text != "0")
        require(not framing, name, None, "a check sends no body: leave it out")
    return tuple(sorted(f"{name}: {text.strip()}" for name, text in value.items()))


def header_table(lines: tuple[str, ...]) -> dict[str, str]:
    return dict(line.partition(": ")[::2] for line in lines)


def _user(value: object) -> str:
    if not short_text(value).isprintable():
        raise ValueError("must be one line of text")
    return str(value)


def _statuses(value: object) -> str:
    text = str(value).replace(" ", "")
    span = r"[2-5][0-9]{2}(-[2-5][0-9]{2})?"
    if not re.fullmatch(rf"{span}(,{span})*", text) or any(part[:3] > part[-3:] for part in text.split(",")):
        raise ValueError('write one status or a range, e.g. "200-399", or several: "200-299,401"')
    return text


def has_status(statuses: str, code: int) -> bool:
    """Return whether an HTTP status is in a list such as "200-299,401"."""
    return any(part[:3] <= str(code) <= part[-3:] for part in statuses.split(","))


def check_time(value: object) -> int:
    """Read a check's timeout or interval, in milliseconds."""
    if (ms := duration(value)) < 100:
        raise ValueError('must be at least "100ms"')
    return ms


@dataclass(frozen=True, slots=True, repr=False)
class Check:
    """A Check says how to find out whether a node or a member is healthy.

    Exactly one of KINDS is set, except that `tls` may accompany a path in `http`.
    """

    ADVICE: ClassVar[dict[str, str]] = dict.fromkeys(("send", "expect"), _IN_STEPS)

    tcp: int = key(_port, 0, write=_written_port)
    http: str = key(_path_or_url, "")
    tls: int = key(_port, 0, write=_written_port)
    command: tuple[str, ...] = key(_command, ())
    ping: bool = key(boolean, False)
    udp: int = key(_port, 0, since=(0, 5), write=_written_port)
    steps: tuple[Step, ...] = key(read_steps, (), since=(0, 5))
    # This selects ready-made steps, which the next four keys adjust.
    protocol: str = key(one_of(*check_protocols.PROTOCOLS), "", since=(0, 5))
    role: str = key(one_of("master", "replica"), "", since=(0, 5))
    user: str = key(_user, "", since=(0, 5))
    password: str = key(short_text, "", since=(0, 5))
    query: str = key(check_protocols.dns_query, "", since=(0, 5))
    port: int = key(port_number, 0)  # This is the port for a path in `http`. 0 stands for the member's port.
    host: str = key(_host, "")  # This is the Host header, and the server name in TLS.
    method: str = key(_method, "GET")
    headers: tuple[str, ...] = key(_headers, (), write=header_table)  # "Name: value"
    status: str = key(_statuses, "200-399")
    drain_status: str = key(_statuses, "")  # This takes precedence over `status`.
    body: tuple[Step, ...] = key(read_body, (), since=(0, 5), write=write_body)
    # If this is None, the certificate is verified only when gale-node checks a full URL.
    verify: bool | None = key(boolean, None)
    # For each of the following keys, 0 selects the default of the program that runs the check.
    timeout_ms: int = key(check_time, 0, write="{}ms".format)
    interval_ms: int = key(check_time, 0, since=(0, 5), write="{}ms".format)
    rise: int = key(number(1, 1_000), 0, since=(0, 5))  # passes in a row that end a failure
    fall: int = key(number(1, 1_000), 0, since=(0, 5))  # failures in a row that start one

    def validated(self) -> "Check":
        written = to_table(self.hidden())
        kinds = [kind for kind in KINDS if kind in written]
        if not kinds and (self.protocol or self.steps):
            return (replace(self, udp=OWN_PORT) if self.protocol == "dns" else replace(self, tcp=OWN_PORT)).validated()
        if self.has_path and self.tls:
            require(self.tls == OWN_PORT, "tls", self.tls, "with http, write tls = true and put the number in port")
            kinds.remove("tls")
        require(len(kinds) == 1, "", written, f"write one of {', '.join(KINDS)}")
        if (self.protocol or self.steps) and not self.http:
            require(not self.port, "port", self.port, f"applies only to http: write {kinds[0]} = {self.port}")
        for name, owners in _BELONGS_TO.items():
            rule = f"applies only to a check by {' or '.join(owners)}"
            require(name not in written or kinds[0] in owners, name, written.get(name), rule)
        require(self.has_path or not self.port, "port", self.port, f"write it into the URL {redact_url(self.http)}")
        require(not self.body or self.method != "HEAD", "body", None, 'the answer to HEAD has none: use method = "GET"')
        self._require_dialogue(written)
        return self

    def _require_dialogue(self, written: dict[str, object]) -> None:
        """Check the rules of `steps`, `protocol` and `udp`."""
        require(not (self.steps and self.protocol), "steps", None, "protocol brings its own: leave one of them out")
        for name, protocols in _BELONGS_TO_PROTOCOL.items():
            rule = f"applies only to a check with the protocol {' or '.join(protocols)}"
            require(name not in written or self.protocol in protocols, name, written.get(name), rule)
        require(self.protocol != "redis" or self.password or not self.user, "password", None, "missing: user needs it")
        require(self.protocol != "dns" or self.query, "query", None, 'missing: write a name, e.g. "example.com"')
        if not self.udp:
            return
        require(self.protocol in ("", "dns"), "udp", written["udp"], f"{self.protocol} runs over tcp or tls")
        steps = self.dialogue
        require(not steps or steps[0].data, "steps[0]", None, "a UDP server never speaks first: begin with send")
        rule = (
            "without an expect step, the check relies on ICMP, which servers send only once a second: add steps, or"
            ' set interval = "1s" or more'
        )
        is_answered = any(step.expects for step in steps)
        require(is_answered or self.interval_ms >= SILENT_UDP_INTERVAL_MS, "udp", written["udp"], rule)

    @property
    def dialogue(self) -> tuple[Step, ...]:
        """Return the steps to run, which are either the check's own or those of its protocol."""
        match self.protocol:
            case "redis":
                return check_protocols.redis(self.role, self.user, self.password)
            case "mysql":
                return check_protocols.mysql(self.user)
            case "postgresql":
                return check_protocols.postgresql(self.user)
            case "smtp":
                return check_protocols.smtp()
            case "dns":
                return check_protocols.dns(self.query, bool(self.udp))
        return self.steps

    @property
    def is_bare(self) -> bool:
        """Return whether the check only opens a TCP connection, and exchanges no data."""
        return bool(self.tcp) and not self.steps and not self.protocol

    @property
    def has_path(self) -> bool:
        return self.http.startswith("/")

    @property
    def needs_port(self) -> bool:
        """Return whether the check has no port of its own, and therefore probes the member's port."""
        return not self.port if self.has_path else OWN_PORT in (self.tcp, self.tls, self.udp)

    def on(self, port: int) -> "Check":
        """Return the check with this port filled in, if it needs one."""
        if not self.needs_port:
            return self
        if self.has_path:
            return replace(self, port=port)
        if self.udp:
            return replace(self, udp=port)
        return replace(self, tcp=port) if self.tcp else replace(self, tls=port)

    def url(self, address: str) -> SplitResult:
        """Return the URL that an HTTP check requests from the node at this address."""
        start = f"{'https' if self.tls else 'http'}://{ADDRESS}:{self.port}" if self.has_path else ""
        return urlsplit((start + self.http).replace(ADDRESS, f"[{address}]" if ":" in address else address))

    @property
    def probed_port(self) -> int:
        """Return the TCP port that the check connects to, or 0 for UDP, a ping or a command."""
        if not self.http:
            return self.tcp or self.tls
        url = self.url("node")
        return url.port or (443 if url.scheme == "https" else 80)

    def header_version(self, ports: Mapping[str, int]) -> int:
        """Return the version of the PROXY header that the check has to send, or 0 for none.

        `ports` has the version for each range of ports that expects a header. A plain TCP check sends no data.
        """
        port = self.probed_port if ports and not self.is_bare else 0
        return next((version for text, version in ports.items() if port in span(text)), 0)

    def hidden(self, unredacted: bool = False) -> "Check":
        """Return the check without what may be a secret. With `unredacted`, queries and arguments stay."""
        headers = tuple(f"{name}: {REDACTED}" for name in header_table(self.headers))
        steps = tuple(step.hidden() for step in self.steps)
        check = replace(self, headers=headers, steps=steps, password=self.password and REDACTED)
        if unredacted:
            return replace(check, http=_without_password(self.http))
        return replace(check, http=redact_url(self.http), command=redact_command(self.command))

    def at(self, address: str) -> str:
        """Describe the check of one address for a log line. A command's arguments may be secret, and are left out."""
        if self.http:
            return redact_url(self.url(address).geturl())
        for kind, port in (("tcp", self.tcp), ("tls", self.tls), ("udp", self.udp)):
            if port:
                return f"{self.protocol} {kind} {port}".lstrip()
        return "ping" if self.ping else "command"

    def __repr__(self) -> str:
        return self.text()

    def text(self, unredacted: bool = False) -> str:
        """Return all keys as text, in the form in which configurations show them.

        `unredacted` gives the text of releases before 0.5.0, on which hashes depend. That text contains secrets, and
        must never be shown.
        """
        words = []
        for name, value in to_table(self.hidden(unredacted)).items():
            words.append(name)
            if name in ("steps", "body"):
                words += map(repr, getattr(self, name))
            elif isinstance(value, list | dict):
                words += value
            elif value is not True:
                words.append(str(value))
        return " ".join(words)


TCP = Check(tcp=OWN_PORT)  # This is the default check of listed nodes.
PING = Check(ping=True)
