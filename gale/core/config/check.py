"""Defines a health check's keys and rules, for lb.toml, node.toml, the importers and the log.

gale/net/probe.py runs the checks.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import ClassVar
from urllib.parse import SplitResult, urlsplit

from gale.core.config import check_protocols
from gale.core.config.check_steps import Step, read_body, read_steps, short_text, write_body
from gale.core.config.keys import (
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
from gale.core.config.ports import span
from gale.core.text.redaction import REDACTED, redact_command, redact_url

ADDRESS = "{address}"  # In URLs and commands, this stands for the node's address.
OWN_PORT = 1 << 16  # This is how `true` is stored in `tcp`, `tls` and `udp`. It stands for the member's port.
KINDS = ("tcp", "tls", "http", "command", "ping", "udp")
SILENT_UDP_INTERVAL_MS = 1_000  # Linux reports a closed UDP port to one sender only this often.
# In every release, gale-node's reason starts with this if its own check has failed.
PROBE_REASON_PREFIX = "the service"
# These are the paths at which Patroni reports a server's role.
_PRIMARY_PATH = r"/(primary|master|leader|read-write|standby[-_]leader)"
_REPLICA_PATH = r"/(replica|a?sync(hronous)?|quorum|read-only-(sync|quorum))"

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
    match = re.fullmatch(r"(?a)(?:(?P<name>[\w-][\w.-]*)|\[[0-9a-fA-F:]+\])(:\d{1,5})?", string(value))
    # A repeated group for the labels would need memory for each of them.
    if not match or re.search(r"\.\.|[^.]{64}", match["name"] or ""):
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
    if not all(re.fullmatch(span, part) and part[:3] <= part[-3:] for part in set(text.split(","))):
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
    """The check passes if the node's kernel accepts a connection at this port. gale resets the connection before the
    server program sees it. In `lb.toml`, `true` stands for the port to which the service forwards, here and in `tls`
    and `udp`.
    """
    http: str = key(_path_or_url, "")
    """The check passes if a request for this path gets a good `status`. gale follows no redirect and uses no proxy. A
    whole URL also sets the host name, port and login. A load balancer still connects to the node's address, whereas
    gale-node connects to the URL's host, or else to 127.0.0.1.
    """
    tls: int = key(_port, 0, write=_written_port)
    """The check passes if the node completes a TLS handshake at this port. With `http`, write `true` for HTTPS."""
    command: tuple[str, ...] = key(_command, ())
    """The check passes if this command, a list of words, exits with code 0. gale replaces `{address}` with the node's
    address. You cannot define such a check with `gale-ctl` or the API.

    gale kills any process that the command leaves behind. In the sandbox of the systemd units, `ping` works under
    gale-lb, and `pgrep` and `pidof` work under gale-node. Use `pgrep -x` instead of `killall -0`, which may not signal
    the processes of other users.
    """
    ping: bool = key(boolean, False)
    """The check passes if the node answers a ping. Only load balancers can check this, so `node.toml` does not allow
    it.
    """
    udp: int = key(_port, 0, since=(0, 5), write=_written_port)
    """The check sends its `steps` to this UDP port. Each `send` is one datagram, and the answer is the next datagram
    from the same port.

    A check that expects nothing passes if the machine answers a ping and sends no ICMP "port unreachable". It cannot
    notice a hung server or a firewall. Linux sends only one such error a second, so the check needs an `interval` of at
    least `"1s"`, and more if a node has several such checks.
    """
    steps: tuple[Step, ...] = key(read_steps, (), since=(0, 5))
    """The check runs up to 16 [steps](#step-keys) in order, over `tcp`, `tls` or `udp`."""
    protocol: str = key(one_of(added=check_protocols.PROTOCOLS), "", since=(0, 5))
    """This chooses a [ready-made check](docs/HEALTH-CHECKS.md#ready-made-checks): `"redis"`, `"mysql"`, `"postgresql"`,
    `"smtp"` or `"dns"`. It goes to the member's port, unless `tcp`, `udp` or `tls` names another. In `node.toml`,
    always name the port in that way.

    Do not replace `"mysql"` with a step that only reads the greeting. MySQL blocks an address after 100 such
    connections in a row, and in mode `l4` your clients may come from the same address as the checks.

    Set `user` if MySQL runs `connection_control`, which delays each failed login a second longer than the last. Without
    `user`, the check still passes and logs a warning: it keeps one delayed login open, and only tests the port
    meanwhile. So it notices a hung or full server only after the delay, which reaches minutes within a day. To
    distinguish a delay from a hang, it tries a login under a random name that begins with `gale-`.

    A PostgreSQL server that keeps its last connections for administrators passes until those are taken too. With
    `auth_delay`, each check that is asked for a password occupies a connection for that delay, so use a `user` whom
    `pg_hba.conf` trusts.

    With `tls`, the connection starts with the handshake, as Redis and SMTP on port 465 expect. MySQL and PostgreSQL
    need no such key: if they require TLS for a login, the check switches to it, without verifying the certificate.
    """
    role: str = key(one_of("master", "replica"), "", since=(0, 5))
    """Redis must have this role, `"master"` or `"replica"`. A service uses one master at a time: a second one gets no
    connections while the first passes its check. That works for the check of a service or a member, and not for one
    that fails a whole node.

    Default: any role.
    """
    user: str = key(_user, "", since=(0, 5))
    """The check logs in to Redis, MySQL or PostgreSQL as this user. In MySQL, that login must succeed without a
    password. In PostgreSQL, `pg_hba.conf` must admit the user to the database of the same name, and no password is
    sent.

    Without this key, a PostgreSQL [check from the source](docs/HEALTH-CHECKS.md#checks-from-the-source) notices a
    refusal only if `pg_hba.conf` admits `postgres` from the load balancers.
    """
    password: str = key(short_text, "", since=(0, 5))
    """This is the password for Redis."""
    query: str = key(check_protocols.dns_query, "", since=(0, 5))
    """A DNS check asks for this name, which may be followed by `A`, `AAAA`, `CNAME`, `MX`, `NS`, `PTR`, `SOA`, `SRV` or
    `TXT`. The default type is `A`.

    Required with `protocol = "dns"`.
    """
    port: int = key(port_number, 0)
    """This is the port, if `http` is only a path.

    Default: the port to which the service forwards.
    """
    host: str = key(_host, "")
    """This is the `Host` header, and the server name in TLS.

    Default: the URL's host, or else the address. With `tls`, a load balancer sends the service's shortest server name
    that is not a wildcard, if there is one.
    """
    method: str = key(_method, "GET")
    """This is the HTTP method, such as `"HEAD"`."""
    headers: tuple[str, ...] = key(_headers, (), write=header_table)  # "Name: value"
    """The request has these further headers, such as `{ Accept = "text/plain" }`."""
    status: str = key(_statuses, "200-399")
    """These HTTP statuses are good, such as `"200-299,401"`."""
    drain_status: str = key(_statuses, "")
    """These statuses drain the member instead of failing it. They take precedence over `status`."""
    body: tuple[Step, ...] = key(read_body, (), since=(0, 5), write=write_body)
    """The first 64 KiB of the HTTP body must contain this text, or pass this list of [steps](#step-keys) that only
    expect. If the body is longer, a step with `invert` fails. gale does not ask for compression, and never quotes the
    body when a check fails.
    """
    verify: bool | None = key(boolean, None)
    """With `true`, the server's certificate must be one that the machine trusts.

    Default: `false`, even for an `https://` URL. Only gale-node verifies a whole URL by default.
    """
    # For each of the following keys, 0 selects the default of the program that runs the check.
    timeout_ms: int = key(check_time, 0, write="{}ms".format)
    """An attempt has failed after this time, which is at least `"100ms"`.

    Default: the same as `interval`, or `"1s"` in `node.toml`.
    """
    interval_ms: int = key(check_time, 0, since=(0, 5), write="{}ms".format)
    """This is the pause between one result and the next attempt, at least `"100ms"`. A check with its own `interval` or
    `fall` ignores `checks_timeout`, and fails after `fall` bad results in a row.

    Default: a third of `checks_timeout`, or `"1s"` in `node.toml`.
    """
    rise: int = key(number(1, 1_000), 0, since=(0, 5))
    """After a failure, the check passes after this many good results in a row, from 1 to 1000. A server that has never
    failed needs no more than `checks_before_routing`.

    Default: `checks_before_routing`, or `1` in `node.toml`.
    """
    fall: int = key(number(1, 1_000), 0, since=(0, 5))
    """The check fails after this many bad results in a row, from 1 to 1000.

    Default: `3`, or `2` in `node.toml`.
    """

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
        return self.steps_to_run(start_tls=False)

    def steps_to_run(self, start_tls: bool) -> tuple[Step, ...]:
        """Return the steps. With `start_tls`, those of MySQL and PostgreSQL switch to TLS before they log in."""
        match self.protocol:
            case "redis":
                return check_protocols.redis(self.role, self.user, self.password)
            case "mysql":
                return check_protocols.mysql(self.user, start_tls)
            case "postgresql":
                return check_protocols.postgresql(self.user, start_tls)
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
    def selects_role(self) -> str:
        """Return "master" or "replica" if only a database with that role passes, or else an empty string."""
        path = urlsplit(self.http).path
        if re.fullmatch(_PRIMARY_PATH, path):
            return "master"
        return "replica" if re.fullmatch(_REPLICA_PATH, path) else self.role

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
