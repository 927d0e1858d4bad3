"""Checks how maps and load-time constants are patched into instructions, and how compiled programs are stored."""

import re
import struct
from dataclasses import replace

import pytest

from gale.dataplane.inspection.lost_frames import OFFSETS
from gale.dataplane.programs.program import Secrets, load_time_constants
from gale.dataplane.settings import LOG
from gale.errors import DataplaneError
from gale.linux.bpf.bpf_object import Compiled, placeholders
from gale.linux.bpf.c_types import ARRAY, Layout
from gale.linux.bpf.headers import BPF_DIRECTORY
from tests.packet.balancer import SETTINGS

RETURN = struct.pack("=BBhi", 0x95, 0, 0, 0)
COUNTERS = Layout("counters", ARRAY, 4, 8, 3, 0, "unsigned int", ["pair", [["one", "unsigned int"]], "struct"])
TICKS_MARK = int(re.findall(r"#define TICKS_MARK (\w+)ULL", (BPF_DIRECTORY / "load_constants.h").read_text())[0], 16)
SECRET = placeholders()["SECRET_0"]


def wide(number: int, kind: int = 0, register: int = 3) -> bytes:
    """Return the instruction that loads 64 bits. With kind 1, the number is the file descriptor of a map."""
    low, high = number & 0xFFFFFFFF, number >> 32
    return struct.pack("=BBhIBBhI", 0x18, register | kind << 4, 0, low, 0, 0, 0, high)


def compiled(*instructions: bytes) -> Compiled:
    return Compiled({7: COUNTERS}, {"gale_public": b"".join([*instructions, RETURN])})


def linked(code: Compiled, load_constants: dict[str, int] | None = None) -> bytes:
    return code.linked("gale_public", {7: 40}, load_constants or {})


def test_maps_and_load_constants_are_patched_into_the_instructions() -> None:
    code = compiled(wide(7, kind=1), wide(SECRET), wide(7), wide(SECRET, register=5), wide(7, kind=1, register=9))
    value = 0xFEDCBA9876543210
    expected = [wide(40, 1), wide(value), wide(7), wide(value, register=5), wide(40, 1, register=9), RETURN]
    assert linked(code, {"SECRET_0": value, "SECRET_1": 5}) == b"".join(expected)
    assert linked(code, {"SECRET_0": 0})[16:32] == wide(0), "linking does not change the compiled program"


@pytest.mark.parametrize(("per_second", "for_4_ms"), [(100, 1), (250, 1), (300, 1), (1000, 4)])
def test_a_duration_becomes_ticks_of_the_running_kernel_and_at_least_one(per_second: int, for_4_ms: int) -> None:
    code = compiled(wide(TICKS_MARK + 500), wide(TICKS_MARK + 7_440_000), wide(TICKS_MARK + 4))
    expected = wide(per_second // 2) + wide(7440 * per_second) + wide(for_4_ms) + RETURN
    assert linked(code, {"TICK_NS": 1_000_000_000 // per_second}) == expected


def test_an_operand_that_looks_like_a_wide_load_is_left_alone() -> None:
    lookalike = struct.pack("=BBhi", 0xB7, 0x18, 0x18, 0x18)
    assert linked(compiled(lookalike)) == lookalike + RETURN


def test_a_load_constant_without_a_value_is_an_error() -> None:
    with pytest.raises(
        DataplaneError, match=r"^bpf/load_constants.h: gale_public is loaded without a value for SECRET_0$"
    ):
        linked(compiled(wide(SECRET)), {"SECRET_1": 5})


def test_every_load_constant_has_a_unique_placeholder_and_a_value() -> None:
    values = load_time_constants(SETTINGS, Secrets(1, 2)) | dict.fromkeys((*OFFSETS, "NAMESPACE_COOKIE"), 0)
    assert values.keys() == placeholders().keys()
    assert len(set(placeholders().values())) == len(values) > 1


def test_the_connection_log_does_not_grow_with_the_largest_flow_tables() -> None:
    sizes = [load_time_constants(replace(SETTINGS, flows=flows), Secrets(1, 2), {LOG}) for flows in (1 << 18, 1 << 24)]
    assert [size["LOGGED_FLOWS"] for size in sizes] == [1 << 20, 1 << 22]


def test_addresses_have_the_byte_order_of_packets() -> None:
    values = load_time_constants(SETTINGS, Secrets(1, 2))
    assert struct.pack("=I", values["SOURCE_ADDRESS"]) == bytes([10, 0, 0, 1])
    halves = struct.pack("=2Q", values["SOURCE6_0"], values["SOURCE6_1"])
    assert halves == bytes.fromhex("20010db8000100000000000000000001")


def test_a_stored_program_is_read_back_unless_any_byte_is_changed_or_missing() -> None:
    code = compiled(wide(SECRET), wide(7, kind=1))
    data = code.as_bytes()
    assert Compiled.of(data) == code
    for at in range(len(data)):
        for damaged in (data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]):
            with pytest.raises(ValueError, match="checksum"):
                Compiled.of(damaged)
