"""Lets an agent without a certificate prove that it is the machine that has used its name before.

The proof is an Ed25519 public key, followed by a signature over the agent's name and source address. It is useless from
any other address, so neither an eavesdropper nor a false load balancer gains anything from it.
"""

import asyncio
import os
from contextlib import closing, suppress
from hashlib import sha256
from pathlib import Path
from socket import AF_INET

import structlog
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from gale.core.text.host_port import split_host_port
from gale.runtime.files import make_directory, read_bounded, write_durably

log = structlog.get_logger()

FILE = "identity"
FORMAT = 1  # The file is one line with this number and a random secret.
KEY_BYTES = 32


def load_secret(directory: Path) -> bytes:
    """Return the secret in an agent's state directory, which the first start creates, or nothing if that fails."""
    try:
        if not (directory / FILE).exists():
            make_directory(directory, 0o700)
            line = f"{FORMAT} {os.urandom(KEY_BYTES).hex()}\n"
            with suppress(FileExistsError):  # Another agent shares the directory.
                write_durably(directory / FILE, line.encode(), replace=False)
        return read_bounded(directory / FILE).strip()
    except OSError as error:
        log.warning("without a key, this node must keep its address", file=str(directory / FILE), reason=error.strerror)
        return b""


async def source_towards(load_balancer: str, source: str) -> str:
    """Return the own address of a connection to "HOST:PORT": `source`, or else that of the kernel's route, if any."""
    try:
        route, _ = await asyncio.get_running_loop().create_datagram_endpoint(
            asyncio.DatagramProtocol, (source or "0.0.0.0", 0), split_host_port(load_balancer), family=AF_INET
        )
    except OSError:
        return ""
    with closing(route):  # Nothing is sent.
        return str(route.get_extra_info("sockname")[0])


def make_proof(secret: bytes, name: str, address: str) -> bytes:
    """Return the proof for connections from this address."""
    key = Ed25519PrivateKey.from_private_bytes(sha256(secret + name.encode()).digest())
    return key.public_key().public_bytes_raw() + key.sign(_statement(name, address))


def proved_key(proof: bytes, name: str, address: str) -> str:
    """Return the identifier of the key in a proof, or an empty string if it is not valid for this name and address."""
    try:
        Ed25519PublicKey.from_public_bytes(proof[:KEY_BYTES]).verify(proof[KEY_BYTES:], _statement(name, address))
    except (InvalidSignature, ValueError):
        return ""
    return sha256(proof[:KEY_BYTES]).hexdigest()


def _statement(name: str, address: str) -> bytes:
    return f"gale-node {name} at {address}".encode()
