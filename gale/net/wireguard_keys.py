"""Generates and reads WireGuard keys, which are X25519 keys in base64."""

from base64 import b64decode, b64encode
from pathlib import Path
from shlex import quote

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from gale.config.text import decode
from gale.core.wireguard.peers import KEY_BYTES, is_key
from gale.errors import ConfigError
from gale.runtime.files import read_bounded


def new_private_key() -> str:
    return b64encode(X25519PrivateKey.generate().private_bytes_raw()).decode()


def public_key(private_key: str) -> str:
    """Derive the public key. Raises ValueError if the text is not a private key."""
    raw = b64decode(private_key, validate=True)
    if len(raw) != KEY_BYTES:
        raise ValueError(f"a key has {KEY_BYTES} bytes, and not {len(raw)}")
    return b64encode(X25519PrivateKey.from_private_bytes(raw).public_key().public_bytes_raw()).decode()


def read_key(path: Path) -> str:
    """Return the private key in a file. Raises ConfigError."""
    make_key = f"gale-ctl wireguard key --file {quote(str(path))}"
    try:
        text = decode(read_bounded(path)).strip()
    except (OSError, ValueError) as error:
        why = getattr(error, "strerror", None) or "not text"
        raise ConfigError(f"{path}: {why}: {make_key} makes the key") from error
    if not is_key(text):
        raise ConfigError(f"{path}: not a WireGuard private key: move it away, and run {make_key}")
    return text
