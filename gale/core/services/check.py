"""A health check: its keys and rules, for lb.toml, node.toml, importers and the log. gale/net/probe.py runs it."""

import re
from dataclasses import dataclass, replace
from urllib.parse import SplitResult, urlsplit

from gale.core.redaction import REDACTED, redact_command, redact_url
from gale.core.services.keys import boolean, duration, key, list_of, number, port_number, require, string, to_table
from gale.core.services.ports import span

ADDRESS = "{address}"  # stands for the node's address in URLs and commands
OWN_PORT = 1 << 16  # `tcp = true`, `tls = true`: the port at which the service asks the node
KINDS = ("tcp", "tls", "http", "command", "ping")
PROBE_REASON_PREFIX = "the service"  # a reason of gale-node begins so if its check is the cause, in every release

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
        right = url.scheme in ("http", "https") and (url.hostname or "").encode("idna") and url.port != 0
    except ValueError:
        right = False
    rule = 'write e.g. "/healthz" or "https://www.example.com:8443/healthz"'
    require(
        right and text.isprintable() and " " not in text, "", redact_url(re.sub(r"//.*@", f"//{REDACTED}@", text)), rule
    )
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
        require(name.lower() != "host", name, None, "write it as host, beside headers")
        framing = name.lower() == "transfer-encoding" or (name.lower() == "content-length" and text != "0")
        require(not framing, name, None, "a check sends no body: leave it out")
    return tuple(sorted(f"{name}: {text.strip()}" for name, text in value.items()))


def header_table(lines: tuple[str, ...]) -> dict[str, str]:
    return dict(line.partition(": ")[::2] for line in lines)


def _statuses(value: object) -> str:
    text, span = str(value).replace(" ", ""), r"[2-5][0-9]{2}(-[2-5][0-9]{2})?"
    if not re.fullmatch(rf"{span}(,{span})*", text) or any(part[:3] > part[-3:] for part in text.split(",")):
        raise ValueError('write one status or a range, e.g. "200-399", or several: "200-299,401"')
    return text


def has_status(statuses: str, code: int) -> bool:
    return any(part[:3] <= str(code) <= part[-3:] for part in statuses.split(","))


def check_time(value: object) -> int:
    if (ms := duration(value)) < 100:
        raise ValueError('the least is "100ms"')
    return ms


@dataclass(frozen=True, slots=True, repr=False)
class Check:
    """One of KINDS is set. Only a path in `http` may have `tls` beside it."""

    tcp: int = key(_port, 0, write=_written_port)
    http: str = key(_path_or_url, "")
    tls: int = key(_port, 0, write=_written_port)
    command: tuple[str, ...] = key(_command, ())
    ping: bool = key(boolean, False)
    port: int = key(port_number, 0)  # of a path; 0: the port at which the service asks the node
    host: str = key(_host, "")  # the header Host, and the server's name in TLS
    method: str = key(_method, "GET")
    headers: tuple[str, ...] = key(_headers, (), write=header_table)  # "Name: value"
    status: str = key(_statuses, "200-399")
    drain_status: str = key(_statuses, "")  # goes before `status`
    verify: bool | None = key(boolean, None)  # the certificate. None: only where gale-node asks a URL
    timeout_ms: int = key(check_time, 0, write="{}ms".format)  # 0: the program's default
    interval_ms: int = key(check_time, 0, since=(0, 5), write="{}ms".format)  # likewise
    rise: int = key(number(1, 1_000), 0, since=(0, 5))  # good results in a row that end a failure; 0: likewise
    fall: int = key(number(1, 1_000), 0, since=(0, 5))  # bad results in a row that make a failure; 0: likewise

    def validated(self) -> "Check":
        written = to_table(self.hidden())
        kinds = [kind for kind in KINDS if kind in written]
        if self.has_path and self.tls:
            require(self.tls == OWN_PORT, "tls", self.tls, "beside http write tls = true, and the number as port")
            kinds.remove("tls")
        require(len(kinds) == 1, "", written, f"write one of {', '.join(KINDS)}")
        for name, owners in _BELONGS_TO.items():
            rule = f"belongs to a check by {' or '.join(owners)}"
            require(name not in written or kinds[0] in owners, name, written.get(name), rule)
        require(self.has_path or not self.port, "port", self.port, f"write it into the URL {redact_url(self.http)}")
        return self

    @property
    def has_path(self) -> bool:
        return self.http.startswith("/")

    @property
    def needs_port(self) -> bool:
        return not self.port if self.has_path else OWN_PORT in (self.tcp, self.tls)

    def on(self, port: int) -> "Check":
        """With this port, if it lacks one."""
        if not self.needs_port:
            return self
        if self.has_path:
            return replace(self, port=port)
        return replace(self, tcp=port) if self.tcp else replace(self, tls=port)

    def url(self, address: str) -> SplitResult:
        """What a check by http asks the node at this address."""
        start = f"{'https' if self.tls else 'http'}://{ADDRESS}:{self.port}" if self.has_path else ""
        return urlsplit((start + self.http).replace(ADDRESS, f"[{address}]" if ":" in address else address))

    @property
    def probed_port(self) -> int:
        """The port that it connects to; 0 for a ping or a command."""
        if not self.http:
            return self.tcp or self.tls
        url = self.url("node")
        return url.port or (443 if url.scheme == "https" else 80)

    def sends_data_to(self, ports: tuple[str, ...]) -> bool:
        """Whether it sends data to a port of these ranges. A check by tcp ends before the server accepts it."""
        port = self.probed_port if ports and not self.tcp else 0
        return any(port in span(text) for text in ports)

    def hidden(self, unredacted: bool = False) -> "Check":
        """Return the check without what may be a secret. With `unredacted`, queries and arguments stay."""
        headers = tuple(f"{name}: {REDACTED}" for name in header_table(self.headers))
        if unredacted:
            return replace(self, http=_without_password(self.http), headers=headers)
        return replace(self, http=redact_url(self.http), headers=headers, command=redact_command(self.command))

    def at(self, address: str) -> str:
        """What logs call it. A command's arguments may have passwords."""
        if self.http:
            return redact_url(self.url(address).geturl())
        if self.tcp or self.tls:
            return f"tcp {self.tcp}" if self.tcp else f"tls {self.tls}"
        return "ping" if self.ping else "command"

    def __repr__(self) -> str:
        return self.text()

    def text(self, unredacted: bool = False) -> str:
        """Return all keys, as configurations show them.

        `unredacted` gives the text of releases before 0.5.0, on which hashes depend. It has secrets: never show it."""
        words = []
        for name, value in to_table(self.hidden(unredacted)).items():
            words += [name, *(value if isinstance(value, list | dict) else () if value is True else [str(value)])]
        return " ".join(words)


TCP = Check(tcp=OWN_PORT)  # of nodes without a check
PING = Check(ping=True)
