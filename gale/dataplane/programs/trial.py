"""Loads the packet path once and closes it again, to find out whether this kernel accepts it.

The programs get every feature, so the verifier sees all of their code. They never run, so their maps can be tiny.
"""

import os
from dataclasses import replace
from functools import cache

from gale.core.config.shared_config import SLOTS, FloatingAddress
from gale.dataplane.programs.program import (
    Secrets,
    compilation_request,
    load_time_constants,
    new_map,
    programs_of,
    sized,
)
from gale.dataplane.settings import AFFINITY, LOG, MODES, SPLICE, DataplaneSettings
from gale.errors import DataplaneError
from gale.linux.bpf import features, program_cache
from gale.linux.bpf.bpf_object import Compiled
from gale.linux.bpf.verifier import load_verified

MAP_ENTRIES = 16
"""No map of a trial has more entries than this. Together, the maps then take less than 10 MB."""


def trial_settings(*, floating: bool, routed: bool) -> DataplaneSettings:
    """Return settings with all features, for the build with these compile-time switches."""
    addresses = (FloatingAddress(("192.0.2.1",), ("192.0.2.2",), routed=routed),) if floating else ()
    everything = frozenset({*MODES, AFFINITY, LOG, SPLICE, "IPv6"})
    return DataplaneSettings(
        "lo", "lo", "192.0.2.3", "2001:db8::3", (), SLOTS, floating=addresses, spare_features=everything
    )


@cache
def why_refused(*, floating: bool, routed: bool) -> str:
    """Return why the kernel refuses a build of the programs, or an empty string if it accepts them all.

    Raises what the compiler raises, if they have to be compiled.
    """
    settings = trial_settings(floating=floating, routed=routed)
    compiled = program_cache.compiled_without_writing(*compilation_request(settings))
    missing = features.missing_for_maps(compiled.maps.values())
    programs = programs_of(settings)
    for kind in ("xdp", "tc"):
        code = b"".join(compiled.programs[name] for name in programs if programs[name] == kind)
        missing += features.missing_for_program(kind, code)
    if missing:
        return features.complaint_about(missing)
    try:
        _load_and_close(compiled, settings)
    except DataplaneError as error:
        return str(error)
    return ""


def _load_and_close(compiled: Compiled, settings: DataplaneSettings) -> None:
    constants = load_time_constants(settings, Secrets.new(), settings.features) | {"PRIVATE_ETHERNET": 1}
    maps = {  # Each map closes its file descriptor when this function returns.
        number: new_map(replace(layout, max_entries=min(sized(layout, constants).max_entries, MAP_ENTRIES)))
        for number, layout in compiled.maps.items()
    }
    descriptors = {number: bpf_map.fd for number, bpf_map in maps.items()}
    for name, kind in programs_of(settings).items():
        os.close(load_verified(name, kind, compiled.linked(name, descriptors, constants), compiled.functions[name]))
