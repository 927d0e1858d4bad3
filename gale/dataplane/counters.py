"""Reads the packet path's counters, added up over the processors."""

from collections.abc import Collection, Mapping, Sequence

from gale.linux.bpf import headers
from gale.linux.bpf.bpf_map import BpfMap
from gale.runner import Slices
from gale.types import Counters, Traffic

STEP = 128
"""Nodes that are read at once. There may be thousands, so the event loop gets its turn after each step."""


def verdicts(maps: Mapping[str, BpfMap]) -> dict[str, int]:
    totals = maps["verdicts"].totals()
    return {verdict.name: totals[index][0] for index, verdict in enumerate(headers.verdicts())}


async def counters(maps: Mapping[str, BpfMap], services: Sequence[str], nodes: Collection[int]) -> Counters:
    """`services`: by number. `nodes`: their numbers. Nodes without traffic are left out."""
    numbers, by_node, slices = sorted(nodes), dict[int, Traffic](), Slices()
    for begin in range(0, len(numbers), STEP):
        by_node |= _moved(maps["node_traffic"], numbers[begin : begin + STEP])
        await slices.rest()
    by_service = _moved(maps["service_traffic"], range(len(services)))
    return Counters(
        verdicts=verdicts(maps),
        services={services[number]: traffic for number, traffic in by_service.items() if services[number]},
        nodes=by_node,
    )


def _moved(table: BpfMap, numbers: Collection[int]) -> dict[int, Traffic]:
    """Number -> traffic. Traffic has the field names of struct traffic in bpf/abi.h."""
    names = [name for name, *_ in table.Leaf._fields_]
    totals = table.totals(numbers)
    return {number: Traffic(**dict(zip(names, words, strict=True))) for number, words in totals.items() if any(words)}
