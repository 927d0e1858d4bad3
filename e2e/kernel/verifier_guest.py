"""Loads compiled programs into the running kernel, and prints how much work each was for the verifier.

verifier.py runs it in guests. It imports little, because an emulated machine is slow.
"""

import json
import os
import pickle
import struct
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from gale.errors import DataplaneError
from gale.linux.bpf.bpf_object import Compiled
from gale.linux.bpf.syscall import create_map, object_info
from gale.linux.bpf.verifier import load_verified

RESULT = "verified: "
_VERIFIED = struct.Struct("=216xI4x")
"""This reads the field verified_insns of struct bpf_prog_info."""


class Load(NamedTuple):
    """A Load is one program with one combination of load-time constants."""

    program: str
    kind: str
    load_constants: Mapping[str, int]


class Build(NamedTuple):
    """A Build is a compiled object and the loads to try with it."""

    compiled: Compiled
    loads: Sequence[Load]


def verify(build: Build) -> Iterator[tuple[str, int | str]]:
    """Yield each program's name with the number of instructions that the verifier processed, or with its error."""
    compiled = build.compiled
    maps = {
        number: create_map(spec.name, spec.kind, spec.key_size, spec.value_size, spec.max_entries, spec.flags)
        for number, spec in compiled.maps.items()
    }
    for name, kind, load_constants in build.loads:
        try:
            program = load_verified(name, kind, compiled.linked(name, maps, load_constants), compiled.functions[name])
        except DataplaneError as error:
            yield name, str(error)
        else:
            yield name, _VERIFIED.unpack(object_info(program, bytes(_VERIFIED.size)))[0]
            os.close(program)
    for descriptor in maps.values():
        os.close(descriptor)


if __name__ == "__main__":
    for case, pickled_build in pickle.loads(Path(sys.argv[1]).read_bytes()):
        for result in verify(pickled_build):
            sys.stdout.write(RESULT + json.dumps([case, *result]) + "\n")
