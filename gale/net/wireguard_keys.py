"""Keys of WireGuard: X25519, in base64."""

import os
from base64 import b64decode, b64encode
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from gale.core.wireguard.mesh import KEY_BYTES, is_key
from gale.errors import ConfigError, HostError


def new_private_key() -> str:
    return b64encode(X25519PrivateKey.generate().private_bytes_raw()).decode()


def public_key(private_key: str) -> str:
    """Raises ValueError for what is no key."""
    raw = b64decode(private_key, validate=True)
    if len(raw) != KEY_BYTES:
        raise ValueError(f"a key has {KEY_BYTES} bytes, and not {len(raw)}")
    return b64encode(X25519PrivateKey.from_private_bytes(raw).public_key().public_bytes_raw()).decode()


def read_key(path: Path) -> str:
    """The private key in a file. Raises ConfigError."""
    try:
        text = path.read_text().strip()
    except (OSError, UnicodeDecodeError) as error:
        why = getattr(error, "strerror", None) or "not text"
        raise ConfigError(f"{path}: {why}: gale-ctl wireguard key --file {path} makes the key") from error
    if not is_key(text):
        raise ConfigError(f"{path}: not a private key of WireGuard: gale-ctl wireguard key makes one")
    return text


def make_key(path: Path) -> str:
    """The private key in a file, which is made if it does not exist. It belongs to the owner of its folder. Raises
    ConfigError or HostError."""
    if path.exists():
        return read_key(path)
    key = new_private_key()
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with open(descriptor, "w") as file:
            file.write(f"{key}\n")
            owner = path.parent.stat()
            os.fchown(file.fileno(), owner.st_uid, owner.st_gid)
    except OSError as error:
        raise HostError(f"{path}: cannot be written: {error.strerror}") from error
    return key
