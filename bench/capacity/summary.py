"""Formats the results as the tables of the documents and of the terminal. It does no I/O."""

from collections.abc import Iterator, Sequence
from statistics import median

from bench.capacity.cases import CASES, CONTESTANTS, GALE
from bench.capacity.results import Results, Rounds, Spread, Turn, capacity, is_extrapolated, ratio
from bench.tables import grid, short

EXTRAPOLATED, DASH = "†", "\N{EN DASH}"
RIVALS = tuple(name for name in CONTESTANTS if name != GALE)


def amount(value: float) -> str:
    """Format a rate with two significant digits, and in millions if it is that large."""
    rounded = float(f"{value:.2g}")
    return f"{short(rounded / 1e6)} M" if rounded >= 1e6 else short(rounded)


def capacity_cell(turns: Sequence[Turn]) -> str:
    return amount(capacity(turns)) + EXTRAPOLATED * is_extrapolated(turns)


def capacities(results: Results) -> str:
    """Return the table of what one core of each contestant carries."""
    rows = (
        [CASES[case].label_with_unit, *(_with_load(rounds[name]) if name in rounds else "" for name in CONTESTANTS)]
        for case, rounds in results.cases.items()
    )
    return grid(["per second and core (rate reached, load)", *CONTESTANTS], rows)


def comparison(results: Results) -> str:
    """Return the table of what one core of gale carries, with its paired ratios to the others and their ranges."""
    rows = (
        [CASES[case].label_with_unit, _with_load(rounds[GALE]), *(_ratio_cell(rounds, name) for name in RIVALS)]
        for case, rounds in results.cases.items()
        if GALE in rounds
    )
    return grid(["per second and core", "gale (rate reached, load)", *(f"÷ {name}" for name in RIVALS)], rows)


def _with_load(turns: Sequence[Turn]) -> str:
    reached, load = median(turn.rate for turn in turns), median(turn.load for turn in turns)
    return f"**{capacity_cell(turns)}** ({amount(reached)}, {100 * load:.0f} %)"


def _ratio_cell(rounds: Rounds, rival: str) -> str:
    spread = ratio(rounds[GALE], rounds[rival]) if {GALE, rival} <= rounds.keys() else None
    if spread is None:
        return ""
    return _ranged(spread, EXTRAPOLATED * (is_extrapolated(rounds[GALE]) or is_extrapolated(rounds[rival])))


def _ranged(spread: Spread, mark: str = "") -> str:
    return f"{short(spread.median)}{mark} ({short(spread.lowest)}{DASH}{short(spread.highest)})"


def lasting(results: Results) -> str:
    """Return the table of the lasting connections, with the power cut."""
    rounds = [round_ for round_ in results.lasting if round_.holder.rate]
    figures = {
        "new connections a second": [round_.holder.rate for round_ in rounds],
        "load of the active machine's core, %": [100 * round_.holder.load for round_ in rounds],
        "its kernel, µs each": [1e6 * round_.holder.kernel / round_.holder.rate for round_ in rounds],
        "its daemon, µs each": [1e6 * round_.holder.daemon / round_.holder.rate for round_ in rounds],
        "a standby's daemon, µs each": [1e6 * round_.standby_daemon / round_.holder.rate for round_ in rounds],
        "replication's delay, s": [round_.delay_s for round_ in rounds if round_.delay_s is not None],
    }
    rows = [[label, _ranged(Spread.of(values)) if values else "unknown"] for label, values in figures.items()]
    if cut := results.power_cut:
        rows.append(
            ["connections lost in the power cut", f"{cut.connections - cut.answered[-1]:,} of {cut.connections:,}"]
        )
        rows.append(["those that had to repeat a request", f"{cut.answered[-1] - cut.answered[0]:,}"])
    return grid(["lasting connections", "median (range)"], rows)


def incident_count(results: Results) -> str:
    """Return a sentence that says how many of gale's turns had an incident."""
    own = [turn for _, name, _, turn in _turns(results) if name == GALE]
    spoiled = sum(bool(turn.incidents) for turn in own)
    return f"In {spoiled} of its {len(own)} turns, packets through gale were lost or damaged, or its address moved.\n"


def incidents(results: Results) -> str:
    """Return a table of all contestants' incidents."""
    rows = [
        [label, name, str(number), "; ".join(turn.incidents)]
        for label, name, number, turn in _turns(results)
        if turn.incidents
    ]
    return grid(["case", "contestant", "round", "incident"], rows) if rows else "No turn had an incident.\n"


def _turns(results: Results) -> Iterator[tuple[str, str, int, Turn]]:
    """Yield every turn, after its case's label, its contestant and its round."""
    for case, rounds in results.cases.items():
        for name, turns in rounds.items():
            for number, turn in enumerate(turns, 1):
                yield CASES[case].label, name, number, turn
    for number, round_ in enumerate(results.lasting, 1):
        yield "lasting connections", GALE, number, round_.holder
