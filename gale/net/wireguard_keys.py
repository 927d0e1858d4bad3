"""Generates, reads and stores WireGuard keys, which are X25519 keys in base64."""

from base64 import b64decode, b64encode
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from gale.config.text import decode
from gale.core.wireguard.peers import KEY_BYTES, is_key
from gale.errors import ConfigError, HostError
from gale.files import make_directory, read_bounded, write_durably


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
    try:
        text = decode(read_bounded(path)).strip()
    except (OSError, ValueError) as error:
        why = getattr(error, "strerror", None) or "not text"
        raise ConfigError(f"{path}: {why}: gale-ctl wireguard key --file {path} makes the key") from error
    if not is_key(text):
        raise ConfigError(f"{path}: not a WireGuard private key: gale-ctl wireguard key makes one")
    return text


def make_key(path: Path) -> str:
    """Return the private key in a file, and create the file with a new key if it does not exist.

    A new file belongs to the owner of its directory. Raises ConfigError or HostError.
    """
    if path.exists():
        return read_key(path)
    key = new_private_key()
    try:
        make_directory(path.parent, 0o700)
        write_durably(path, f"{key}\n".encode(), owner=path.parent.stat(), replace=False)
    except OSError as error:
        raise HostError(f"{path}: cannot be written: {error.strerror}") from error
    return key
