"""Tests how the import recognises the format of a file, and that it refuses files that expand without end."""

import pytest

from gale.errors import ConfigError
from gale.importers import recognise
from tests.unit.importing import planned

UPSTREAM = "upstream pool {\n server 192.0.2.21:5432;\n}\n"
SERVER = "server\n{\n listen 5432;\n proxy_pass pool;\n}\n"
STREAM = f"stream {{\n{UPSTREAM}{SERVER}}}\n"
INCLUDE = "include /etc/nginx/modules-enabled/*.conf; # modules\n"
WHOLE = f"user www-data;\nworker_processes auto;\n{INCLUDE}events {{}}\nhttp {{\n{SERVER}}}\n{STREAM}"


@pytest.mark.parametrize("text", [STREAM, INCLUDE + STREAM, WHOLE, UPSTREAM, SERVER, "listen 80;", "stream{server{}}"])
def test_a_file_of_nginx_is_refused_as_such(text: str) -> None:
    with pytest.raises(ConfigError, match=r"^f: nginx's files cannot be imported: .*$"):
        recognise("f", text)


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        ("listen web # once nginx; now HAProxy\n server a 192.0.2.21:80;\n", "haproxy"),
        ("include /etc/keepalived/*.conf ! one; two\n", "keepalived"),
    ],
)
def test_a_semicolon_alone_does_not_mean_nginx(text: str, kind: str) -> None:
    assert recognise("f", text) == kind


ENDLESS = {
    "variables": ("haproxy", "global\n setenv A a\n" + ' setenv A "$A$A"\n' * 99, "more than 16384 characters"),
    "a deep parameter": ("keepalived", "$A=x ${A}\n$A\n", "does one refer to itself"),
    "a wide parameter": ("keepalived", f"$A={'${A}' * 1_000}\n$A\n", "does one refer to itself"),
    "a parameter of several lines": ("keepalived", "$A=\\\n$A \\\n$A\n$A\n", "does one refer to itself"),
    "an include of itself": ("keepalived", "include loop\n", "include each other"),
    "includes that multiply": ("keepalived", "include a\n" * 999, "more than 10000 files"),
}


@pytest.mark.parametrize(("kind", "text", "words"), ENDLESS.values(), ids=ENDLESS)
def test_a_file_that_expands_without_end_is_refused(kind: str, text: str, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        planned(kind, text, loop="include loop\n", a="include b\n" * 999, b="")
