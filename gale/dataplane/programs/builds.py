"""Lists every build of the BPF programs that gale can ask for, with its compiler flags.

setup.py compiles this list into each package. It runs before gale's dependencies are installed, so this module and
all that it imports may use only the standard library.
"""

from collections.abc import Iterator

from gale.core.config.shared_config import SLOTS
from gale.errors import HostError
from gale.linux.bpf import shipped
from gale.linux.bpf.compiler import source, why_no_bcc

FRAGMENTS = 16384
REHASH_ENTRIES = 32
"""One run of a program in bpf/flows/rehash.c handles at most this many entries."""

EXPLAIN_FLAG = "-DWITH_EXPLAIN"
REHASH_FLAG = f"-DENTRIES={REHASH_ENTRIES}"


def packet_path_flags(*, floating: bool, routed: bool) -> list[str]:
    """Return the compiler flags for the compile-time constants that bpf/abi.h lists."""
    values = {"SLOTS": SLOTS, "FRAGMENTS": FRAGMENTS, "WITH_FLOATING": int(floating), "WITH_ROUTED": int(routed)}
    return [f"-D{name}={value}" for name, value in values.items()]


def all_builds() -> Iterator[tuple[bytes, list[str]]]:
    """Yield the source text and the flags of each build. Only floating addresses can be routed."""
    for floating, routed in ((True, True), (True, False), (False, False)):
        flags = packet_path_flags(floating=floating, routed=routed)
        yield source(), flags
        yield source(), [*flags, EXPLAIN_FLAG]
        yield source("flows/rehash.c"), [*flags, REHASH_FLAG]
    yield source("output/lost_frames.c"), []
    yield source("node/decap.c"), []


def why_unavailable() -> str:
    """Return why this installation cannot load its programs, or an empty string if they are shipped or BCC is here."""
    try:
        complete = all(shipped.read(text, flags) for text, flags in all_builds())
    except HostError as error:
        return str(error)
    return "" if complete else why_no_bcc()
