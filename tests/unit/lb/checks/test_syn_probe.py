"""Test how the options of a server's SYN/ACK are read, whatever the server puts there."""

import pytest

from gale.core.flows.splice_offers import TcpOptions
from gale.dataplane.encoding import packets
from gale.lb.checks.syn_probe import options_in

NONE = TcpOptions(536, 0xFFFF, sack=False, timestamps=False, scaling=False)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("020405b4 0402 080a0000000100000001 01 030307", TcpOptions(1460, 0xFFFF, True, True, True)),
        ("02040550 01 030308 0101 0402", NONE._replace(mss=1360, sack=True, scaling=True)),
        ("", NONE),
        ("02040000", NONE),
        ("0402 00 030307 0000", NONE._replace(sack=True)),
        ("0402 0300 020405b4", NONE._replace(sack=True)),
        ("0101 080a", NONE),
    ],
    ids=["Linux", "Windows", "none", "size 0", "end of the list", "length 0", "truncated"],
)
def test_options_are_read_up_to_the_first_malformed_one(options: str, expected: TcpOptions) -> None:
    assert options_in(packets.segment((80, 599), 1, 1, packets.SYN | packets.ACK, bytes.fromhex(options))) == expected


def test_a_reset_and_a_truncated_segment_have_no_options() -> None:
    assert options_in(packets.segment((80, 599), 0, 1, 0x14)) is None
    assert options_in(packets.segment((80, 599), 0, 1, 0x12)[:12]) is None
