"""Provide ClientHellos: those that real clients have sent, and generated ones that are unusual or damaged."""

from collections.abc import Sequence
from functools import cache
from pathlib import Path
from random import Random

SAMPLE_NAME = "shop.example.com"
LONGEST_NAME = ".".join(["a" * 63] * 3 + ["b" * 61])

_NAMES = (
    *(SAMPLE_NAME, "SHOP.Example.COM", "shop.example.com.", "eu.shop.example.com", "a.b_c.d-9.shop.example.com"),
    *("www.example.com", "example.com", "xshop.example.com", "shop.example.co", "shop.example.com.evil.test"),
    *("mail.example.org", "Mail.example.org.", "x.mail.example.org", "intern.example.org", "down.example.org"),
    *(LONGEST_NAME, LONGEST_NAME + ".", LONGEST_NAME + "b", "x." * 118 + SAMPLE_NAME),
)
INVALID_NAMES = (
    *("", ".", ".shop.example.com", "shop.example.com..", "a..shop.example.com", "*.shop.example.com"),
    *("\0shop.example.com", "shop.example.com\0", "evil\0.shop.example.com", "x\0shop.example.com"),
    *("a b.shop.example.com", "<b>.shop.example.com", "\n.shop.example.com", "\xe4.shop.example.com"),
    *("shop\x0eexample.com", "@.shop.example.com", "[.shop.example.com", "x." * 119 + SAMPLE_NAME),
)
"""A careless parser would take each of these for SAMPLE_NAME, or for a name below it."""
_NOT_TLS = (b"GET / HTTP/1.1\r\nHost: shop.example.com\r\n\r\n", b"SSH-2.0-OpenSSH_9.2\r\n", b"\x16\x02", b"\x80")
_RECORD_MAX = 1 << 14


@cache
def samples() -> dict[str, bytes]:
    """Return what real clients sent first when they connected to SAMPLE_NAME, by the client's name and version."""
    folder = Path(__file__).parents[2] / "unit" / "samples" / "client-hellos"
    return {path.stem: path.read_bytes() for path in sorted(folder.glob("*.bin"))}


def vector(size: int, content: bytes) -> bytes:
    return len(content).to_bytes(size) + content


def name_extension(*names: str, kind: int = 0) -> bytes:
    entries = b"".join(bytes([kind]) + vector(2, name.encode("latin-1")) for name in names)
    return extension(0, vector(2, entries))


def extension(kind: int, content: bytes = b"") -> bytes:
    return kind.to_bytes(2) + vector(2, content)


def message(extensions: Sequence[bytes], session: bytes = bytes(32)) -> bytes:
    """Return a ClientHello as a handshake message, without a record."""
    start = b"\3\3" + bytes(range(32)) + vector(1, session) + vector(2, b"\x13\x01\x13\x02") + vector(1, b"\0")
    return b"\1" + vector(3, start + vector(2, b"".join(extensions)))


def in_records(handshake: bytes, size: int = _RECORD_MAX) -> bytes:
    """Wrap a handshake message in TLS records of this size."""
    return b"".join(b"\x16\3\1" + vector(2, handshake[at : at + size]) for at in range(0, len(handshake), size))


def hello(name: str, before: int = 0, record: int = _RECORD_MAX) -> bytes:
    """Return a ClientHello in records, in which `before` bytes of padding precede the name."""
    return in_records(message([extension(21, bytes(before)), name_extension(name)]), record)


def random_hello(rng: Random) -> bytes:
    """Return a client's first bytes. About half of the results have a valid name."""
    roll = rng.random()
    if roll < 0.05:
        return rng.choice(_NOT_TLS)
    stream = rng.choice(list(samples().values())) if roll < 0.2 else _generated(rng)
    damaged = bytearray(stream)
    for _ in range(rng.choice((0, 0, 0, 0, 1, 2))):
        at = rng.randrange(min(len(damaged), rng.choice((12, 130, 4000))))
        damaged[at] = rng.choice((0, 1, damaged[at] + 1, damaged[at] - 1, rng.randrange(256))) % 256
    return bytes(damaged)


def _generated(rng: Random) -> bytes:
    name, other = rng.choice(_NAMES if rng.random() < 0.8 else INVALID_NAMES), rng.choice(_NAMES)
    extensions = [
        extension(rng.choice((10, 51, 0x100, 0xFE0D)), rng.randbytes(rng.choice((0, 0, 1, 9, 70, 1216))))
        for _ in range(rng.randrange(6))
    ]
    unusual = (
        [],
        [name_extension(name), name_extension(other)],
        [name_extension(name, other)],
        [name_extension(name, kind=1)],
        [name_extension(name), extension(35, name_extension(other))],
        [name_extension(name), extension(21, bytes(rng.randrange(16_000, 16_400)))],
    )
    extensions += rng.choice(unusual) if rng.random() < 0.2 else [name_extension(name)]
    rng.shuffle(extensions)
    handshake = message(extensions, rng.randbytes(rng.choice((0, 32))))
    sizes = (1, 2, 3, 7) if len(handshake) < 600 else (100,)
    return in_records(handshake, rng.choice((*sizes, 100, *[_RECORD_MAX] * 2 * len(sizes))))
