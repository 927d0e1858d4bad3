"""Loads compiled programs on the running kernel, and prints what each cost its verifier: see verifier.py.

It imports little, because an emulated machine is slow.
"""

import json
import os
import pickle
import struct
import sys
from collections.abc import Mapping
from pathlib import Path

from gale.errors import DataplaneError
from gale.linux.bpf.bpf_object import Compiled
from gale.linux.bpf.syscall import create_map, object_info
from gale.linux.bpf.verifier import load_verified

RESULT = "verified: "
_VERIFIED = struct.Struct("=216xI4x")
"""verified_insns of struct bpf_prog_info."""


def verify(compiled: Compiled, programs: Mapping[str, str], late: Mapping[str, int]) -> dict[str, int | str]:
    """Program -> the instructions that the verifier has processed, or why it refuses."""
    maps = {
        number: create_map(each.name, each.kind, each.key_size, each.value_size, each.max_entries, each.flags)
        for number, each in compiled.maps.items()
    }
    results: dict[str, int | str] = {}
    for name, kind in programs.items():
        try:
            program = load_verified(name, kind, compiled.linked(name, maps, late), compiled.functions[name])
        except DataplaneError as error:
            results[name] = str(error)
        else:
            (results[name],) = _VERIFIED.unpack(object_info(program, bytes(_VERIFIED.size)))
            os.close(program)
    for descriptor in maps.values():
        os.close(descriptor)
    return results


if __name__ == "__main__":
    for case, arguments in pickle.loads(Path(sys.argv[1]).read_bytes()).items():
        sys.stdout.write(RESULT + json.dumps([case, verify(*arguments)]) + "\n")
