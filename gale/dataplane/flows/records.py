"""Takes the records of the connection log out of the kernel (bpf/flows/connection_log.c), a batch at a time.

Nothing here does work for a single record. gale/lb/connection_log/ stores the batches and searches them.
"""

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress

from gale.core.flows.connection_log import BATCH_RECORDS, RECORD, Batch, listeners_in, nodes_in
from gale.core.steps import Steps
from gale.dataplane.flows.classifier import FlowClassifier
from gale.dataplane.programs.program import LOG_PROGRAM, Program
from gale.errors import DataplaneError
from gale.linux.bpf.bpf_map import BpfMap
from gale.linux.bpf.test_run import run_program

KEYS_PER_RUN = 128
"""This is KEYS_PER_FRAME of bpf/flows/connection_log.c."""
_FRAME_HEAD = bytes(14)
_DROPPED, _REPORTED = 0, 1  # These are the entries of the map `log_drops`.


class KernelRecords:
    """KernelRecords are the records in the maps of one set of programs. Its methods raise DataplaneError."""

    def __init__(self, program: Program, classifier: Callable[[], FlowClassifier]) -> None:
        self._program = program
        self._classifier = classifier
        self._open, self._finished = program.maps["logged_flows"], program.maps["finished"]

    @property
    def in_use(self) -> bool:
        """Tell whether these programs have room for records, which they have once a service has needed it."""
        return self._finished.max_entries > 1

    def sweep(self) -> Steps[None]:
        """Let the kernel finish the records of all flows that are over."""
        frame_size = KEYS_PER_RUN * self._open.key_size
        for keys, _ in self._open.batches(BATCH_RECORDS):
            for first in range(0, len(keys), frame_size):
                try:
                    run_program(self._program.fds[LOG_PROGRAM], _FRAME_HEAD + keys[first : first + frame_size])
                except OSError as error:
                    raise DataplaneError(f"{LOG_PROGRAM} cannot be run: {error.strerror}") from error
            yield

    def take_finished(self) -> Iterator[Batch]:
        """Yield the finished records, and remove each batch from the kernel."""
        for _, records in self._finished.batches(BATCH_RECORDS, delete=True):
            yield self._named(records)

    def take_dropped(self) -> int:
        """Return how many connections have got no record since the last call, also by a previous gale-lb."""
        drops = self._program.maps["log_drops"]
        dropped, reported = drops[_DROPPED].value, drops[_REPORTED].value
        if dropped != reported:
            drops.update(_REPORTED, dropped)
        return int(dropped - reported)

    def peek(self) -> Iterator[Batch]:
        """Yield the records of open connections and then the finished ones, and leave them in the kernel."""
        for bpf_map in (self._open, self._finished):
            for _, values in bpf_map.batches(BATCH_RECORDS):
                starts = range(0, len(values), bpf_map.value_size)
                yield self._named(b"".join(values[start : start + RECORD.size] for start in starts))

    def _named(self, records: bytes) -> Batch:
        """Add the names to records, while their numbers still stand for the same services and nodes."""
        classifier = self._classifier()
        services = {listener: classifier.service(listener) for listener in listeners_in(records)}
        nodes = {key: classifier.node(key & 0xFFFF, key >> 16) for key in nodes_in(records)}
        names = {key: node.name for key, node in nodes.items()}
        addresses6 = {key: node.address for key, node in nodes.items() if ":" in node.address}
        return Batch(records, services, names, time.time_ns() - time.monotonic_ns(), addresses6)


def copy_open_records(old: BpfMap, maps: Mapping[str, BpfMap]) -> None:
    """Copy the records of open connections to a map of another size. Those that do not fit are counted as dropped."""
    new, drops = maps["logged_flows"], maps["log_drops"]
    entries = dict(old.items())
    with suppress(DataplaneError):
        new.update_many(entries)
        return
    missing = len(entries.keys() - dict(new.items()).keys())
    drops.update(_DROPPED, drops[_DROPPED].value + missing)
