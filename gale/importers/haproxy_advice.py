"""What to do instead of the lines of haproxy.cfg that gale has no counterpart to."""

from collections.abc import Iterable, Mapping

from gale.importers.addresses import milliseconds
from gale.importers.advice import Advice, by_keyword
from gale.importers.checks import WEAKER_CHECK
from gale.importers.haproxy_access import is_access_rule
from gale.importers.haproxy_checks import is_rule
from gale.importers.model import Effect

CONSTANTS = frozenset({"dst", "dst_port", "int", "str", "bool", "always_true", "be_id", "be_name", "fe_id", "fe_name"})
"""Samples that are the same for all clients. To stick on one keeps them all at one server."""
IDLE_MS = 7_200_000
_HASHED = "gale does not read what connections carry, so equal values reach different nodes"
_BY_ADDRESS = "gale can keep clients at a node by their address only, and does so"
_BALANCED = {
    **dict.fromkeys(("roundrobin", "static-rr", "random", "leastconn"), ""),
    "first": "gale does not limit connections: servers with maxconn get an even share, others a backup",
    "rdp-cookie": _BY_ADDRESS,
}
"""balance -> what is different."""

_CONTENT = "gale does not read what connections carry"
_FORWARDS = (Effect.NOTHING, "gale forwards connections, and does not change what they carry")
_HTTP = (Effect.LOST, f"{_CONTENT}, and so cannot answer, redirect, refuse or route requests")
_LIMITS = (Effect.DIFFERS, "gale does not limit a node's connections: give it a weight")
_LOGS = (Effect.NOTHING, "gale logs no connections: gale-ctl flows list shows them, and /metrics counts them")
_SEES_CLIENT = "servers see the client's address with proxy_protocol, or in mode l3 or l2"
_SELECTS = (Effect.LOST, "gale only accepts and rejects connections, by the client's address")
_STATS = (Effect.NOTHING, "gale-ctl top and the status page show services and nodes")
_TLS = (Effect.NOTHING, "gale does not decrypt TLS, and needs no settings for it")
_UNLIMITED = (Effect.NOTHING, "gale has no such limit: forwarding.flows says how many connections it can hold")

_GLOBAL = by_keyword(
    {
        _TLS: "ssl-, tune.ssl, ca-base, crt-base, issuers-chain-path",
        _LOGS: "log",
        _STATS: "stats",
        _UNLIMITED: "maxconn, maxsess, maxssl, maxpipes, ulimit-n",
        (Effect.NOTHING, _CONTENT): "lua-",
    }
)
"""By the beginning of the keyword."""
_PROCESS = (Effect.NOTHING, "systemd starts gale-lb, and limits what it may do")

PROXY = by_keyword(
    {
        _LOGS: """log, no log, log-format, log-format-sd, log-tag, error-log-format, option httplog, option httpslog,
            option tcplog, option dontlognull, option dontlog-normal, option logasap, option socket-stats,
            option log-health-checks, option log-separate-errors, option contstats, capture, declare capture,
            unique-id-format, unique-id-header, http-request capture, http-request set-log-level, http-request set-var,
            http-request unset-var, http-response capture, http-response set-var, tcp-request content capture,
            tcp-request content set-var""",
        _STATS: "stats",
        _UNLIMITED: "maxconn, backlog, fullconn",
        (
            Effect.NOTHING,
            "gale closes no connection that is quiet: it forgets one after two hours",
        ): "timeout, clitimeout, srvtimeout, contimeout, option clitcpka, option srvtcpka, option tcpka",
        (Effect.NOTHING, "gale always tries another node when one refuses a connection or is silent"): """retries,
            retry-on, redispatch, option redispatch""",
        (Effect.NOTHING, "gale sends new connections to nodes that are well"): """option persist,
            option prefer-last-server, option abortonclose""",
        _FORWARDS: """mode, option http-server-close, option httpclose, option forceclose, option http-keep-alive,
            option http-pretend-keepalive, option http-no-delay, option http-ignore-probes, option http-tunnel,
            option http-use-htx, option http-buffer-request, option nolinger, option splice-auto, option splice-request,
            option splice-response, option tcp-smart-accept, option tcp-smart-connect, option idle-close-on-response,
            option accept-invalid-http-request, option accept-invalid-http-response, option disable-h2-upgrade,
            option independent-streams, http-reuse, bind-process, id, guid, description, enabled, hash-type,
            hash-balance-factor, acl, http-request allow, http-response allow, tcp-request inspect-delay,
            tcp-response inspect-delay, tcp-response content accept""",
        (Effect.DIFFERS, "gale does not change answers: let the servers do it"): """errorfile, errorloc, errorloc302,
            errorloc303, errorfiles, http-error, compression, http-response, http-after-response, rspadd, rspdel,
            rspidel, rsprep, rspirep""",
        (
            Effect.DIFFERS,
            f"gale does not change requests; {_SEES_CLIENT}",
        ): """option forwardfor, option forwarded, option originalto, http-send-name-header, http-request set-header,
            http-request add-header, http-request del-header, http-request set-src, reqadd, reqdel, reqidel""",
        (
            Effect.DIFFERS,
            "/readyz at port 5556 says whether a load balancer can take traffic",
        ): "monitor-uri, monitor, monitor-net",
        (Effect.DIFFERS, "gale sends no mail: monitoring/ has alert rules for Prometheus"): "email-alert",
        (Effect.DIFFERS, "gale counts nothing for each client"): """stick-table, http-request track-sc0,
            http-request track-sc1, http-request track-sc2, tcp-request connection track-sc0,
            tcp-request connection track-sc1, tcp-request content track-sc0, tcp-request content track-sc1""",
        (Effect.DIFFERS, WEAKER_CHECK): "external-check",
        (Effect.DIFFERS, "gale's checks do not send this header"): "http-check send-state",
        (Effect.DIFFERS, "gale does not limit the rate of connections"): "rate-limit",
        (Effect.DIFFERS, "gale sends connections to its nodes only"): "option transparent, transparent",
        (Effect.DIFFERS, _SEES_CLIENT): "source",
    }
)
"""By the first words of a line. The service is kept without it."""

HAPROXY_ONLY = by_keyword(
    {
        _HTTP: """http-request, http-response deny, http-response return, http-response redirect, redirect, use_backend,
            use-server, use-fcgi-app, filter, persist rdp-cookie, block, reqrep, reqirep, reqdeny, reqideny, reqtarpit,
            reqitarpit, reqallow, reqiallow, reqpass, reqipass, reqsetbe, option http_proxy""",
        _SELECTS: "tcp-request connection, tcp-request session",
        (Effect.LOST, f"{_CONTENT}, and so cannot refuse or route by it"): "tcp-request content, tcp-response content",
    }
)
"""By the first words of a line. A service with it is left to HAProxy, behind gale."""

_PROXY_PROTOCOL = (Effect.DIFFERS, "gale's PROXY header has addresses and ports only")
_VERSION_2 = (Effect.DIFFERS, "gale sends version 2 of the PROXY protocol: see that the servers accept it")
_AGENT_CHECK = (
    Effect.DIFFERS,
    "gale asks no agent, so a server that it keeps out gets clients: gale-node can tell health and weight",
)
_DIRECT = (Effect.LOST, "gale reaches nodes directly")
KEPT = (Effect.NOTHING, "")

SERVER_FLAGS = by_keyword(
    {
        KEPT: "backup, check, check-ssl, disabled, enabled, ssl, send-proxy-v2, check-send-proxy",
        _VERSION_2: "send-proxy",
        _PROXY_PROTOCOL: "send-proxy-v2-ssl, send-proxy-v2-ssl-cn",
        _AGENT_CHECK: "agent-check",
        _TLS: """allow-0rtt, no-ssl-reuse, ssl-reuse, no-tls-tickets, tls-tickets, force-sslv3, force-tlsv10,
            force-tlsv11, force-tlsv12, force-tlsv13, no-sslv3, no-tlsv10, no-tlsv11, no-tlsv12, no-tlsv13, no-ssl,
            no-check-ssl, no-verifyhost, renegotiate, no-renegotiate, sni-auto, no-sni-auto, check-sni-auto""",
        _FORWARDS: """no-backup, no-check, no-agent-check, no-send-proxy, no-send-proxy-v2, tfo, no-tfo, stick,
            non-stick, strict-maxconn, check-reuse-pool, no-check-reuse-pool""",
        _DIRECT: "check-via-socks4",
    }
)
"""Options of a server that are one word."""

SERVER_VALUES = by_keyword(
    {
        KEPT: "port, weight, slowstart, addr, check-sni, inter, rise, fall, on-marked-down",
        (Effect.DIFFERS, "gale checks at the one interval of inter, whatever the results are"): "fastinter, downinter",
        (Effect.NOTHING, "gale reads no cookies"): "cookie",
        _LIMITS: """maxconn, minconn, maxqueue, max-reuse, pool-low-conn, pool-max-conn, pool-purge-delay""",
        _PROXY_PROTOCOL: "proxy-v2-options",
        _AGENT_CHECK: "agent-send, agent-inter, agent-addr, agent-port",
        (Effect.NOTHING, "gale looks names up once, when it imports them"): """resolvers, init-addr, resolve-prefer,
            resolve-opts, resolve-net""",
        (Effect.DIFFERS, "only checks make a server fail in gale, and errors in connections do not"): "on-error",
        (Effect.DIFFERS, "connections to a backup go on when this server returns"): "on-marked-up",
        _TLS: """verify, verifyhost, ca-file, crt, crl-file, alpn, npn, sni, ciphers, ciphersuites, curves, sigalgs,
            client-sigalgs, ssl-min-ver, ssl-max-ver, check-alpn""",
        (Effect.DIFFERS, WEAKER_CHECK): "track, healthcheck, check-proto, observe, error-limit",
        (Effect.DIFFERS, "gale passes on what clients speak, and adds nothing"): "proto, tcp-md5sig",
        (Effect.DIFFERS, _SEES_CLIENT): "source, usesrc, interface",
        _FORWARDS: """id, guid, hash-key, ws, tcp-ut, log-proto, shard, idle-ping,
            init-state, cc, pool-conn-name, check-pool-conn-name, log-bufsize""",
        _DIRECT: "redir, socks4, namespace",
    }
)
"""Options of a server that a value follows."""


def global_advice(keyword: str) -> Advice:
    return next((advice for start, advice in _GLOBAL.items() if keyword.startswith(start)), _PROCESS)


def has_counterpart(words: tuple[str, ...]) -> bool:
    match words:
        case ("bind" | "server" | "default-server" | "default_backend" | "server-template" | "dispatch", *_):
            return True
        case ("use_backend", name):
            return "%[" not in name
        case ("mode", "tcp") | ("disabled",) | ("balance",) | ("balance", "source") | ("balance", "hash", "src"):
            return True
        case ("balance", algorithm, *_):
            return _BALANCED.get(algorithm.partition("(")[0]) == ""
        case ("option", "allbackups") | ("no", "option", "allbackups") | ("stick", _, "src"):
            return True
        case ("timeout", "check", _) | ("http-check", "disable-on-404"):
            return True
    return is_rule(words) or is_access_rule(words)


def difference(words: tuple[str, ...]) -> Advice | None:
    """How a service without this line differs; None: gale-ctl does not know the line."""
    match words:
        case ("balance", algorithm, *_):
            return Effect.DIFFERS, _BALANCED.get(algorithm.partition("(")[0], _HASHED)
        case ("cookie" | "appsession", *_):
            return Effect.DIFFERS, "gale reads no cookies: a client's address reaches one node instead"
        case ("stick", _, sample, *_) if sample.partition("(")[0] in CONSTANTS:
            return Effect.DIFFERS, "the second server is a backup now: new clients return to the first when it is well"
        case ("stick", *_):
            return Effect.DIFFERS, _BY_ADDRESS
        case ("timeout", "client" | "server" | "tunnel", time) | ("clitimeout" | "srvtimeout", time) if (
            not 0 < milliseconds(time) <= IDLE_MS
        ):
            return Effect.DIFFERS, "gale forgets a connection that is quiet for two hours: let one end send keepalives"
        case ("retry-on", *causes) if set(causes) - {"conn-failure", "none"}:
            return Effect.DIFFERS, "gale tries another node only until one has accepted the connection"
        case ("no", "option", *_):
            return Effect.NOTHING, "gale has no such option to turn off"
    return _proxy_advice(words)


def _proxy_advice(words: tuple[str, ...]) -> Advice | None:
    """By the longest known beginning of the line."""
    return next(
        (table[start] for start in _beginnings(words) for table in (PROXY, HAPROXY_ONLY) if start in table), None
    )


def needs_haproxy(words: tuple[str, ...]) -> bool:
    """Whether a service with this line is left to HAProxy."""
    if has_counterpart(words):
        return False
    advice = _proxy_advice(words)
    return advice is not None and advice[0] is Effect.LOST


def _beginnings(words: tuple[str, ...]) -> Iterable[str]:
    return (" ".join(words[:length]) for length in range(min(3, len(words)), 0, -1))


SERVER: Mapping[str, Advice] = {**SERVER_FLAGS, **SERVER_VALUES}
