"""Tests relaying to a client that has given up, with the event loop that the daemons use."""

import asyncio
import socket
from contextlib import suppress

import uvloop

from gale.net.probe import RESET_AT_CLOSE
from gale.rpc.source_address import copy_stream


def test_a_late_answer_to_a_client_that_has_gone_is_no_internal_error() -> None:
    async def relay() -> bool:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            reader, writer = await asyncio.open_connection(*listener.getsockname())
            with listener.accept()[0] as peer:
                peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_AT_CLOSE)
        with suppress(ConnectionError):
            await reader.read()
        answers = asyncio.StreamReader()
        answers.feed_data(b"late")
        await copy_stream(answers, writer)
        return writer.is_closing()

    assert uvloop.run(relay())
