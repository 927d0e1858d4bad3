"""Defines what is stored of each measurement, and derives the figures of the tables from it. It does no I/O."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any

SATURATED = 0.9
"""A contestant that uses less than this share of its core was not the bottleneck."""


@dataclass(frozen=True, slots=True)
class Turn:
    """A Turn is one measurement of one contestant. CPU times are given as shares of a core."""

    rate: float
    """This much work arrived in a second."""
    kernel: float
    daemon: float
    incidents: Sequence[str] = ()

    @property
    def load(self) -> float:
        return self.kernel + self.daemon

    @property
    def per_core(self) -> float:
        return self.rate / self.load


@dataclass(frozen=True, slots=True)
class LastingRound:
    """A LastingRound is one measurement of gale with lasting connections. CPU times are shares of a core."""

    holder: Turn
    standby_daemon: float
    delay_s: float | None
    """This is replication's delay to the slower standby, or None if gale could not tell it."""


@dataclass(frozen=True, slots=True)
class PowerCut:
    """A PowerCut says how many open connections were answered after the holder had lost its power."""

    connections: int
    answered: Sequence[int]
    """This has the count after the first request, and after each repetition."""


@dataclass(frozen=True, slots=True)
class Spread:
    median: float
    lowest: float
    highest: float

    @classmethod
    def of(cls, values: Iterable[float]) -> "Spread":
        ordered = sorted(values)
        return cls(median(ordered), ordered[0], ordered[-1])


Rounds = Mapping[str, Sequence[Turn]]
"""Rounds has the turns of one case by contestant, with one turn for each round."""


@dataclass(frozen=True, slots=True)
class Results:
    """Results has all turns, including those with incidents. `dataclasses.asdict` gives its stored form."""

    cases: Mapping[str, Rounds]
    lasting: Sequence[LastingRound] = ()
    power_cut: PowerCut | None = None

    @classmethod
    def from_stored(cls, stored: Mapping[str, Any]) -> "Results":
        cases = {
            case: {name: [Turn(**turn) for turn in turns] for name, turns in rounds.items()}
            for case, rounds in stored["cases"].items()
        }
        lasting = [LastingRound(**fields | {"holder": Turn(**fields["holder"])}) for fields in stored["lasting"]]
        return cls(cases, lasting, PowerCut(**stored["power_cut"]) if stored["power_cut"] else None)


def rounded(value: float) -> float:
    """Round to the four significant digits that are stored."""
    return float(f"{value:.4g}")


def capacity(turns: Sequence[Turn]) -> float:
    """Return the work that one core does in a second."""
    return median(turn.per_core for turn in turns)


def is_extrapolated(turns: Sequence[Turn]) -> bool:
    return median(turn.load for turn in turns) < SATURATED


def ratio(ours: Sequence[Turn], theirs: Sequence[Turn]) -> Spread | None:
    """Compare two contestants within each round, in which the machine had about the same speed for both.

    A round in which the other one did nothing has no ratio. It is among the incidents.
    """
    ratios = [one.per_core / other.per_core for one, other in zip(ours, theirs, strict=True) if other.rate]
    return Spread.of(ratios) if ratios else None
