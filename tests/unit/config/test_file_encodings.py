"""Tests that files saved by Windows, word processors or web pages are either read, or refused with the cause."""

import codecs

import pytest

from gale.config import load_node
from tests.unit.config.files import loaded, refusal

LB = """\
# café
[private_interface]
net_interface_private = "eth0"
[public_interface]
net_interface_public = "eth1"
[load_balancer_quorum]
addresses = [{ ip = "192.168.1.2" }]
"""
NODE = '# café\nload_balancer.addresses = [{ ip = "192.168.1.2" }]\nnode.name = "web-1"\n'


@pytest.mark.parametrize("ends", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize(
    ("mark", "encoding"),
    [
        (b"", "utf-8"),
        (codecs.BOM_UTF8, "utf-8"),
        (codecs.BOM_UTF16_LE, "utf-16-le"),
        (codecs.BOM_UTF16_BE, "utf-16-be"),
        (codecs.BOM_UTF32_LE, "utf-32-le"),
    ],
)
def test_an_encoding_with_a_byte_order_mark_is_read(ends: str, mark: bytes, encoding: str) -> None:
    assert loaded(mark + LB.replace("\n", ends).encode(encoding)).public_interface == "eth1"
    assert loaded(mark + NODE.replace("\n", ends).encode(encoding), load_node).name == "web-1"


@pytest.mark.parametrize(
    ("data", "words"),
    [
        (LB.encode("cp1252"), "not text: it is not UTF-8 (byte 0xe9 in line 1): save it as UTF-8"),
        (LB.encode("utf-16-le"), "it contains NUL bytes, so it is probably UTF-16: save it as UTF-8"),
        (codecs.BOM_UTF8 + LB.encode("cp1252"), "it is not UTF-8"),
        (codecs.BOM_UTF16_LE + LB.encode("utf-16-le")[:-1], "it is not UTF-16"),
        (f"```toml\n{LB}```\n".encode(), "(at line 1, column 1): this line is a Markdown code fence: remove it"),
        (f"{LB}```\n".encode(), "(at line 8, column 1): this line is a Markdown code fence: remove it"),
        (
            LB.replace("net_interface_private ", "net_interface_private\u00a0").encode(),
            "(at line 3, column 22): the line has U+00A0, no-break space: type the plain character",
        ),
        (LB.replace('"eth0"', "\u201ceth0\u201d").encode(), "U+201C, left double quotation mark"),
        (LB.replace("[public", "\u200b[public").encode(), "U+200B, zero width space"),
        (LB.replace("1.2", "1.2\u00a0").encode(), 'addresses[0].ip = "192.168.1.2\\u00a0": not an IPv4 address'),
        (b"", "public_interface: missing"),
        (f'{LB}[node]\naddress = "10.0.0.1"'.encode(), "[node]: write [[node]], with two brackets"),
        (f"{LB}[node]\n[node]\n".encode(), "lb.toml has [[node]], with two brackets"),
        (f"{LB}[service]\nport = 1".encode(), "[service]: write [[service]]"),
        (f"{LB}[[web]]\nport = 1".encode(), "[[web]]: there is only one: write [web]"),
        (b"a = " + b"[" * 5_000, "nested more than 16 deep"),
        (b"web = " + b"[" * 300 + b"]" * 300, "nested more than 16 deep"),
        (b"a" + b".a" * 50_000 + b" = 1", "nested more than 16 deep"),
        (b"web.port = " + b"1" * 5_000, "a number has more than 64 bits"),
        (b"web.port = 0x" + b"1" * 5_000, "web.port: a number has more than 64 bits"),
        (rb'state.directory = "/a\u0000"', "state.directory: it has the character U+0000"),
        (rb'"a\n\u001b" = 1', r"a\u000a\u001b: unknown key"),
        (b'web.port = "' + b"a" * 5_000 + b'"', "aaa…: must be a whole number"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_other_encodings_are_refused_with_their_cause(data: bytes, words: str) -> None:
    assert words in refusal(data)
