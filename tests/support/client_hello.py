"""Lets OpenSSL write a real ClientHello, for tests that need no more of TLS than that."""

import ssl
from contextlib import suppress
from functools import cache


@cache
def client_hello(server_name: str) -> bytes:
    context, sent = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), sent, server_hostname=server_name).do_handshake()
    return sent.read()
