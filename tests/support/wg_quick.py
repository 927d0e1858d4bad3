"""Runs wg-quick with a tunnel for all traffic, for which it adds two routing rules without a priority."""

import os
import subprocess
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.commands import needs

NEEDS_WG_QUICK = needs("wg-quick", "wireguard-go", "nft")
TUNNEL = f"wg{os.getpid()}"  # All namespaces share the folder of wireguard-go's sockets.
_CONFIG = """[Interface]
Address = 10.9.0.2/32, fd09::2/128
PrivateKey = {}
[Peer]
PublicKey = {}
AllowedIPs = 0.0.0.0/0, ::/0
"""


@contextmanager
def full_tunnel(namespace: str, folder: Path) -> Iterator[None]:
    """Keep the tunnel up in a network namespace. It has no other end."""
    config = folder / f"{TUNNEL}.conf"
    config.write_text(_CONFIG.format(*(b64encode(os.urandom(32)).decode() for _ in range(2))))
    command = ["nsenter", f"--net=/run/netns/{namespace}", "wg-quick"]
    subprocess.run([*command, "up", config], check=True)
    try:
        yield
    finally:
        subprocess.run([*command, "down", config], check=True)
