"""Lists the steps of scripts/release-check. Each should take at most 15 minutes on two cores."""

from dataclasses import dataclass, field


@dataclass(frozen=True)
class Step:
    """A Step runs a command, or else the release tests below `paths` with these pytest options.

    Tests that take too long for one step are dealt out to several `parts`.
    """

    paths: tuple[str, ...] = ()
    options: tuple[str, ...] = ()
    command: tuple[str, ...] = ()
    part: int = field(default=0, compare=False)
    parts: int = 1


def _tests(name: str, paths: str, options: str = "", parts: int = 1) -> dict[str, Step]:
    return {
        name if parts == 1 else f"{name}-{part + 1}": Step(
            tuple(paths.split()), tuple(options.split()), (), part, parts
        )
        for part in range(parts)
    }


def _command(name: str, command: str) -> dict[str, Step]:
    return {name: Step(command=tuple(command.split()))}


STEPS = {
    **_tests("rest", "tests e2e", "--faults=long --containers --monitoring"),
}


def owner(test_id: str) -> Step | None:
    """Return the step with the longest path that contains this test."""
    return next(
        (step for path, step in _PATHS if f"{test_id}[".startswith((f"{path}/", f"{path}::", f"{path}["))), None
    )


_PATHS = sorted(((path, step) for step in STEPS.values() for path in step.paths), key=lambda pair: -len(pair[0]))
