"""Defines a health check's keys and rules, for lb.toml, node.toml, the importers and the log.

gale/net/probe.py runs the checks.
"""

import re
from dataclasses import dataclass, replace
from urllib.parse import SplitResult, urlsplit

from gale.core.redaction import REDACTED, redact_command, redact_url
from gale.core.services.keys import boolean, duration, key, list_of, number, port_number, require, string, to_table
from gale.core.services.ports import span

ADDRESS = "{address}"  # In URLs and commands, this stands for the node's address.
OWN_PORT = 1 << 16  # This is how `tcp = true` and `tls = true` are stored. It stands for the member's port.
KINDS = ("tcp", "tls", "http", "command", "ping")
# In every release, gale-node's reason starts with this if its own check has failed.
PROBE_REASON_PREFIX = "the service"

_TOKEN = r"[-!#$%&'*+.^_`|~0-9A-Za-z]{1,64}"  # RFC 9110
_BELONGS_TO = {
    **dict.fromkeys(("port", "method", "headers", "status", "drain_status"), ("http",)),
    **dict.fromkeys(("host", "verify"), ("http", "tls")),
}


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

    tcp: int = key(_port, 0, write=_written_port)
    http: str = key(_path_or_url, "")
    tls: int = key(_port, 0, write=_written_port)
    command: tuple[str, ...] = key(_command, ())
    ping: bool = key(boolean, False)
    port: int = key(port_number, 0)  # This is the port for a path in `http`. 0 stands for the member's port.
    host: str = key(_host, "")  # This is the Host header, and the server name in TLS.
    method: str = key(_method, "GET")
    headers: tuple[str, ...] = key(_headers, (), write=header_table)  # "Name: value"
    status: str = key(_statuses, "200-399")
    drain_status: str = key(_statuses, "")  # This takes precedence over `status`.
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
        if self.has_path and self.tls:
            require(self.tls == OWN_PORT, "tls", self.tls, "with http, write tls = true and put the number in port")
            kinds.remove("tls")
        require(len(kinds) == 1, "", written, f"write one of {', '.join(KINDS)}")
        for name, owners in _BELONGS_TO.items():
            rule = f"applies only to a check by {' or '.join(owners)}"
            require(name not in written or kinds[0] in owners, name, written.get(name), rule)
        require(self.has_path or not self.port, "port", self.port, f"write it into the URL {redact_url(self.http)}")
        return self

    @property
    def has_path(self) -> bool:
        return self.http.startswith("/")

    @property
    def needs_port(self) -> bool:
        """Return whether the check has no port of its own, and therefore probes the member's port."""
        return not self.port if self.has_path else OWN_PORT in (self.tcp, self.tls)

    def on(self, port: int) -> "Check":
        """Return the check with this port filled in, if it needs one."""
        if not self.needs_port:
            return self
        if self.has_path:
            return replace(self, port=port)
        return replace(self, tcp=port) if self.tcp else replace(self, tls=port)

    def url(self, address: str) -> SplitResult:
        """Return the URL that an HTTP check requests from the node at this address."""
        start = f"{'https' if self.tls else 'http'}://{ADDRESS}:{self.port}" if self.has_path else ""
        return urlsplit((start + self.http).replace(ADDRESS, f"[{address}]" if ":" in address else address))

    @property
    def probed_port(self) -> int:
        """Return the port that the check connects to, or 0 for a ping or a command."""
        if not self.http:
            return self.tcp or self.tls
        url = self.url("node")
        return url.port or (443 if url.scheme == "https" else 80)

    def sends_data_to(self, ports: tuple[str, ...]) -> bool:
        """Return whether the check sends data to a port in these ranges. A plain TCP check sends none."""
        port = self.probed_port if ports and not self.tcp else 0
        return any(port in span(text) for text in ports)

    def hidden(self, unredacted: bool = False) -> "Check":
        """Return the check without what may be a secret. With `unredacted`, queries and arguments stay."""
        headers = tuple(f"{name}: {REDACTED}" for name in header_table(self.headers))
        if unredacted:
            return replace(self, http=_without_password(self.http), headers=headers)
        return replace(self, http=redact_url(self.http), headers=headers, command=redact_command(self.command))

    def at(self, address: str) -> str:
        """Describe the check of one address for a log line. A command's arguments may be secret, and are left out."""
        if self.http:
            return redact_url(self.url(address).geturl())
        if self.tcp or self.tls:
            return f"tcp {self.tcp}" if self.tcp else f"tls {self.tls}"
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
            if isinstance(value, list | dict):
                words += value
            elif value is not True:
                words.append(str(value))
        return " ".join(words)


TCP = Check(tcp=OWN_PORT)  # This is the default check of listed nodes.
PING = Check(ping=True)
