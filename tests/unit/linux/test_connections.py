"""Test how entries of connection tracking are read. They were recorded on Linux 6.1, for a container's port 80."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from gale.dataplane.encoding.address import packed
from gale.linux.netlink import connections
from gale.linux.netlink.messages import NetlinkMessage

ESTABLISHED = bytes.fromhex(
    "020000003400018014000180080001000a4e000208000200cb00710a1c000280050001000600000006000200b61400000600030000500000"
    "340002801400018008000100ac110002080002000a4e00021c0002800500010006000000060002000050000006000300b614000008000300"
    "000001ae080008000000000008000c00e204de2808000b0000000001080007000006977d300004802c000180050001000300000005000200"
    "07000000050003000700000006000400230000000600050023000000"
)
IN_A_FLOWTABLE = bytes.fromhex(
    "020000003400018014000180080001000a4e000208000200cb00710a1c000280050001000600000006000200c3be00000600030000500000"
    "340002801400018008000100ac110002080002000a4e00021c0002800500010006000000060002000050000006000300c3be000008000300"
    "000041ae080008000000000008000c007d298aaa08000b0000000002"
)
UDP = bytes.fromhex(
    "020000003400018014000180080001000a4e000208000200cb00710a1c000280050001001100000006000200d3ad00000600030000500000"
    "340002801400018008000100ac110002080002000a4e00021c0002800500010011000000060002000050000006000300d3ad000008000300"
    "000001a8080008000000000008000c00ba83fce208000b0000000001080007000000001d"
)
CLIENT, SERVICE, PORT = packed("10.78.0.2"), packed("203.0.113.10"), (80).to_bytes(2)


def test_a_tcp_connection_counts_although_a_flowtable_hides_its_state(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "count").write_text("3")
    kernel = Mock()
    kernel.dumped.return_value = [
        (entry, NetlinkMessage(0, 0, 0, 0, len(entry))) for entry in (ESTABLISHED, IN_A_FLOWTABLE, UDP)
    ]
    monkeypatch.setattr(connections, "_TRACKED_COUNT", tmp_path / "count")
    monkeypatch.setattr(connections, "NetlinkSocket", lambda _: kernel)
    expected = [(SERVICE + PORT, CLIENT + SERVICE + port.to_bytes(2) + PORT) for port in (46612, 50110)]
    assert list(connections._translated()) == expected
