"""Reads the checkers of a real server in keepalived.conf."""

import re
import shlex
from collections.abc import Mapping

from gale.core.config import check_protocols
from gale.core.config.check import SILENT_UDP_INTERVAL_MS, Check
from gale.core.config.keys import to_table
from gale.importers.addresses import milliseconds, number
from gale.importers.checks import WEAKER_CHECK, Timing, from_pcre, make_check, make_step
from gale.importers.keepalived_blocks import Block
from gale.importers.model import Effect

DEFAULTS = {"virtualhost": "", "connect_timeout": "5", "delay_loop": "", "retry": ""}
# The most informative kind comes first.
_KEPT = ("MISC_CHECK", "SSL_GET", "HTTP_GET", "DNS_CHECK", "SMTP_CHECK", "UDP_CHECK", "TCP_CHECK", "PING_CHECK")
_RETRIES = {"MISC_CHECK": 0, "DNS_CHECK": 3}  # By default, keepalived retries the other kinds once.


def inherit(block: Block, above: Mapping[str, str]) -> dict[str, str]:
    """Return the settings of a block. They are inherited from virtual server to real server, checker and URL."""
    return {keyword: block.word(keyword) or value for keyword, value in above.items()}


def check_of(server: Block, above: Mapping[str, str]) -> Check | None:
    """Return the check for a real server. gale runs only one, so any other checkers get a note."""
    check = None
    settings = inherit(server, above)
    for checker in sorted(server.all(*_KEPT), key=lambda block: _KEPT.index(block.keyword)):
        if check and check.udp and checker.keyword == "PING_CHECK":  # No UDP check of gale passes on a dead machine.
            checker.note("gale's UDP check notices a dead machine by itself", Effect.NOTHING)
        elif check or _asks_elsewhere(checker, server):
            checker.note(WEAKER_CHECK, Effect.DIFFERS)
        else:
            check = _check(checker, inherit(checker, settings))
    return check


def is_checked_elsewhere(server: Block) -> bool:
    """Return whether a checker of a real server connects to another address, which gale's checks cannot do."""
    return any(_asks_elsewhere(checker, server) for checker in server.all(*_KEPT))


def _asks_elsewhere(checker: Block, server: Block) -> bool:
    return _endpoint(checker).word("connect_ip") not in ("", *server.words[1:2])


def _endpoint(checker: Block) -> Block:
    """Return the block that says where a checker connects to. Older files put that into a `host` of SMTP_CHECK."""
    return next(iter(checker.all("host")), checker)


def _check(checker: Block, settings: Mapping[str, str]) -> Check:
    """Convert one checker. A kind that gale cannot run becomes a TCP check."""
    port = number(_endpoint(checker).word("connect_port") or checker.word("connect_port"), 0)
    timeout = settings["connect_timeout"]
    keys: dict[str, object] = {"tcp": port or True}
    match checker.keyword:
        case "HTTP_GET" | "SSL_GET":
            url, *others = checker.all("url") or [checker]
            url.keep()
            checker.take("enable_sni")
            keys = {"http": url.word("path") or "/", "tls": checker.keyword == "SSL_GET", "port": port}
            keys |= {"host": inherit(url, settings)["virtualhost"], "status": _statuses(url), "body": _body(url)}
            for other in others:
                other.note(WEAKER_CHECK, Effect.DIFFERS)
        case "MISC_CHECK" if words := checker.take("misc_path"):
            keys = {"command": _command(words)}
            timeout = checker.word("misc_timeout") or timeout
            advice = "gale-lb.service runs it as the user gale, who cannot write files or see home directories"
            checker.ledger.note(checker.line, checker.keyword, advice, Effect.DIFFERS)
        case "PING_CHECK":
            keys = {"ping": True}
        case "SMTP_CHECK":
            _endpoint(checker).keep()
            for other in checker.all("host")[1:]:
                other.note(WEAKER_CHECK, Effect.DIFFERS)
            if name := checker.word("helo_name"):
                keys["steps"] = [to_table(step) for step in check_protocols.smtp(f"HELO {name}")]
            else:
                keys["protocol"] = "smtp"
        case "DNS_CHECK":
            query = f"{checker.word('name') or '.'} {checker.word('type').upper() or 'SOA'}"
            keys = {"udp": port or True, "protocol": "dns", "query": query}
        case "UDP_CHECK":
            keys = {"udp": port or True, "steps": _udp_steps(checker)}
        case "MISC_CHECK":
            checker.note(WEAKER_CHECK, Effect.DIFFERS)
    checker.keep()
    timing = _timing(checker, settings, milliseconds(timeout, 1_000))
    if checker.keyword == "UDP_CHECK" and "expect_regex" not in str(keys["steps"]):
        timing = timing._replace(interval_ms=max(timing.interval_ms, SILENT_UDP_INTERVAL_MS))
        checker.ledger.note(
            checker.line, checker.keyword, "gale also pings the server, which must answer", Effect.DIFFERS
        )
    return make_check(checker.ledger, checker.line, keys, timing)


def _body(url: Block) -> list[dict[str, object]]:
    """Return the test for the `regex` of a URL. If gale cannot do the same, its lines are left for a note."""
    if not url.all("regex") or url.all("regex_options", "regex_min_offset", "regex_max_offset"):
        return []
    pattern = from_pcre(" ".join(url.all("regex")[-1].words[1:]))
    step = make_step({"expect_regex": pattern, "invert": bool(url.all("regex_no_match"))})
    if step is None:
        return []
    url.take("regex", "regex_no_match")
    return [to_table(step)]


def _udp_steps(checker: Block) -> list[dict[str, object]]:
    """Return the step for `payload` and `require_reply`, whose digits say how the reply begins. XX is any byte."""
    # Without a payload, keepalived sends random bytes.
    keys = {"send_hex": "".join(checker.take("payload")) or "00"}
    if checker.all("require_reply"):
        pairs = re.findall("..?", "".join(checker.take("require_reply")).lower())
        keys["expect_regex"] = "(?s)^" + "".join("." if pair == "xx" else rf"\x{pair}" for pair in pairs)
    step = make_step(keys)
    if step is None:
        checker.ledger.note(checker.line, checker.keyword, WEAKER_CHECK, Effect.DIFFERS)
    return [to_table(step)] if step else []


def _timing(checker: Block, settings: Mapping[str, str], timeout_ms: int) -> Timing:
    """Read how often a checker runs. keepalived fails a server after its retries, and one success brings it back.

    A file that sets no times gets gale's defaults, because keepalived's default is a whole minute between checks.
    """
    interval_ms = milliseconds(settings["delay_loop"], 1_000)
    retry = checker.word("nb_get_retry") or settings["retry"]
    if not interval_ms and not retry:
        return Timing(timeout_ms)
    return Timing(timeout_ms, interval_ms, rise=1, fall=1 + number(retry, _RETRIES.get(checker.keyword, 1)))


def _statuses(url: Block) -> str:
    url.take("status_code")
    return ",".join(word for line in url.all("status_code") for word in line.words[1:]) or "200-299"


def _command(words: tuple[str, ...]) -> list[str]:
    try:
        return [*shlex.split(words[0]), *words[1:]]
    except ValueError:
        return " ".join(words).split()
