"""Reads the checkers of a real server in keepalived.conf."""

import shlex
from collections.abc import Mapping

from gale.core.services.check import Check
from gale.importers.addresses import milliseconds, number
from gale.importers.checks import WEAKER_CHECK, Timing, make_check
from gale.importers.keepalived_blocks import Block
from gale.importers.model import Effect

DEFAULTS = {"virtualhost": "", "connect_timeout": "5", "delay_loop": "", "retry": ""}
# The most informative kind comes first.
_KEPT = ("MISC_CHECK", "SSL_GET", "HTTP_GET", "TCP_CHECK", "SMTP_CHECK", "PING_CHECK")


def inherit(block: Block, above: Mapping[str, str]) -> dict[str, str]:
    """Return the settings of a block. They are inherited from virtual server to real server, checker and URL."""
    return {keyword: block.word(keyword) or value for keyword, value in above.items()}


def check_of(server: Block, above: Mapping[str, str]) -> Check | None:
    """Return the check for a real server. gale runs only one, so any other checkers get a note."""
    check = None
    settings = inherit(server, above)
    for checker in sorted(server.all(*_KEPT), key=lambda block: _KEPT.index(block.keyword)):
        if check or checker.word("connect_ip") not in ("", server.words[1]):
            checker.note(WEAKER_CHECK, Effect.DIFFERS)
        else:
            check = _check(checker, inherit(checker, settings))
    return check


def _check(checker: Block, settings: Mapping[str, str]) -> Check:
    """Convert one checker. A kind that gale cannot run becomes a TCP check."""
    port = number(checker.word("connect_port"), 0)
    timeout = settings["connect_timeout"]
    keys: dict[str, object] = {"tcp": port or True}
    match checker.keyword:
        case "HTTP_GET" | "SSL_GET":
            url, *others = checker.all("url") or [checker]
            url.keep()
            checker.take("enable_sni")
            keys = {"http": url.word("path") or "/", "tls": checker.keyword == "SSL_GET", "port": port}
            keys |= {"host": inherit(url, settings)["virtualhost"], "status": _statuses(url)}
            for other in others:
                other.note(WEAKER_CHECK, Effect.DIFFERS)
        case "MISC_CHECK" if words := checker.take("misc_path"):
            keys = {"command": _command(words)}
            timeout = checker.word("misc_timeout") or timeout
            advice = "gale-lb.service runs it as the user gale, who cannot write files or see home directories"
            checker.ledger.note(checker.line, checker.keyword, advice, Effect.DIFFERS)
        case "PING_CHECK":
            keys = {"ping": True}
        case "SMTP_CHECK" | "MISC_CHECK":
            checker.note(WEAKER_CHECK, Effect.DIFFERS)
    checker.keep()
    return make_check(checker.ledger, checker.line, keys, _timing(checker, settings, milliseconds(timeout, 1_000)))


def _timing(checker: Block, settings: Mapping[str, str], timeout_ms: int) -> Timing:
    """Read how often a checker runs. keepalived fails a server after its retries, and one success brings it back.

    A file that sets no times gets gale's defaults, because keepalived's default is a whole minute between checks.
    """
    interval_ms = milliseconds(settings["delay_loop"], 1_000)
    retry = checker.word("nb_get_retry") or settings["retry"]
    if not interval_ms and not retry:
        return Timing(timeout_ms)
    return Timing(timeout_ms, interval_ms, rise=1, fall=1 + number(retry, int(checker.keyword != "MISC_CHECK")))


def _statuses(url: Block) -> str:
    url.take("status_code")
    return ",".join(word for line in url.all("status_code") for word in line.words[1:]) or "200-299"


def _command(words: tuple[str, ...]) -> list[str]:
    try:
        return [*shlex.split(words[0]), *words[1:]]
    except ValueError:
        return " ".join(words).split()
