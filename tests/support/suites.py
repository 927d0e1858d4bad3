"""This pytest plugin divides the tests among the three commands, by their marks.

| suite    | marks                     | command                                                   |
| quick    | none                      | scripts/test, and pytest without arguments                |
| thorough | thorough                  | .ci/run                                                   |
| release  | release, fresh, long_form | scripts/release-check, in a step from release_steps.py    |

Every collection fails if it finds a release test that no step would run, so no test can be left without a command.
"""

import pytest

from tests.support.release_steps import STEPS, owner

RELEASE_MARKS = {"release", "fresh", "long_form"}
ON_REQUEST = {"e2e/containers/": "--containers", "e2e/hosts/": "--inventory", "e2e/test_monitoring.py": "--monitoring"}
"""These tests need more than this machine usually has, and run only with their option."""


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("gale")
    group.addoption(
        "--suite",
        choices=["quick", "thorough", "release", "all"],
        help="which tests to run; the default is quick, or all if you select tests by path, -k, -m or --lf",
    )
    group.addoption("--step", choices=list(STEPS), metavar="NAME", help="run the tests of a step of the release check")
    group.addoption("--faults", choices=["short", "long"], default="short", help="which form of the fault tests to run")
    group.addoption("--containers", action="store_true", help="also run e2e/containers, which boots containers")
    group.addoption("--monitoring", action="store_true", help="also run e2e/test_monitoring.py with Prometheus")
    group.addoption("--inventory", metavar="FILE", help="also run e2e/hosts on the machines of this Ansible inventory")


def suite_of(item: pytest.Item) -> str:
    marks = {mark.name for mark in item.iter_markers()}
    if marks & RELEASE_MARKS or item.nodeid.startswith(tuple(ON_REQUEST)):
        return "release"
    return "thorough" if "thorough" in marks else "quick"


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for item in items:
        if suite_of(item) != "release":
            continue
        step = owner(item.nodeid)
        if not (step and _needed_options(item) - {"--inventory"} <= set(step.options)):
            raise pytest.UsageError(f"no command runs {item.nodeid}: give it a step in tests/support/release_steps.py")
    given = {option for option in ON_REQUEST.values() if config.getoption(option)}
    given.add(f"--faults={config.getoption('--faults')}")
    chosen = {item for item in _chosen(config, items) if _needed_options(item) <= given}
    config.hook.pytest_deselected(items=[item for item in items if item not in chosen])
    items[:] = [item for item in items if item in chosen]


def _needed_options(item: pytest.Item) -> set[str]:
    """Return the options without which a test is left out. The tests of the playbooks supply --inventory."""
    options = {option for path, option in ON_REQUEST.items() if item.nodeid.startswith(path)}
    return options | {"--faults=long"} if item.get_closest_marker("long_form") else options


def _chosen(config: pytest.Config, items: list[pytest.Item]) -> list[pytest.Item]:
    if step := STEPS.get(config.getoption("--step")):
        # The long form of a test is another test, so it runs here even if CI runs the short one.
        runs_all = step.only or "--faults=long" in step.options
        return [item for item in items if (runs_all or suite_of(item) == "release") and owner(item.nodeid) is step]
    is_selected = config.args_source is pytest.Config.ArgsSource.ARGS or any(
        config.getoption(option, None) for option in ("keyword", "markexpr", "lf")
    )
    suite = config.getoption("--suite") or ("all" if is_selected else "quick")
    return [item for item in items if suite in ("all", suite_of(item))]
